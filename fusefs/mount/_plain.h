/* Questions about names and attributes that are answered from memory, by one call of Python and without a handler.
 *
 * Nothing is kept here and nothing decided: see handlers/plain.py. What is open without a handle (_lazy.h) stays so.
 */

#ifndef FUSEFS_PLAIN_H
#define FUSEFS_PLAIN_H

#define FUSE_USE_VERSION 314
#include <Python.h>

#include <fuse_lowlevel.h>
#include <stdbool.h>
#include <stdint.h>

#pragma GCC visibility push(hidden)

/* A session is made: nobody is asked. */
void plain_begin(void);

/* Each returns whether it has answered. */
bool plain_lookup(fuse_req_t req, fuse_ino_t parent, const char *name);
bool plain_getattr(fuse_req_t req, fuse_ino_t ino);
bool plain_getxattr(fuse_req_t req, fuse_ino_t ino, const char *name);
bool plain_listxattr(fuse_req_t req, fuse_ino_t ino, size_t size);

/* How many were answered. */
uint64_t plain_count(void);

/* A function of the module. */
PyObject *answer_plainly(PyObject *module, PyObject *arguments);

#pragma GCC visibility pop

#define PLAIN_METHODS \
    {"answer_plainly", answer_plainly, METH_VARARGS, \
     "With st_blksize, and what is asked before the handlers of lookup, of getattr, and of getxattr and listxattr."},

#endif
