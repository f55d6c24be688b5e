/* Files and directories that are opened, read from the kernel's pages and closed: they need never have a handle.
 *
 * Python is asked whether such an opening may be answered, which costs a fraction of a handler, and it is kept here.
 * Where it is closed before anything else has happened, that was all. Else it is handed over, before anything of Python
 * runs that could ask what is open: before a handler, and before the serving loop waits (hand_over).
 *
 * But not before the handler that closes another inode, which asks about that one only. Among several readers each such
 * close would hand over what the others have open, whose closes would need handlers in turn, and so on for ever.
 */

#ifndef FUSEFS_LAZY_H
#define FUSEFS_LAZY_H

#define FUSE_USE_VERSION 314
#include <Python.h>

#include <fuse_lowlevel.h>
#include <stdint.h>

#pragma GCC visibility push(hidden)

/* Put ourselves before these operations. */
void lazy_before(struct fuse_lowlevel_ops *ops);

/* Hand over what is open. */
void lazy_end(void);

/* The same where the handler that begins now may ask for it. */
void lazy_handler_begins(void);

/* How many openings and closings were answered. */
uint64_t lazy_count(void);

/* A function of the module. */
PyObject *open_lazily(PyObject *module, PyObject *arguments);

#pragma GCC visibility pop

#define LAZY_METHODS \
    {"open_lazily", open_lazily, METH_VARARGS, \
     "Of directories, or else of files that are opened for reading only, asks(ino, thread) tells whether the kernel " \
     "keeps its pages; None: the handler answers. takes(open, closed) gets (fh, ino, flags, uid, thread, what it " \
     "told) of those that are still open, and how many others there were."},

#endif
