/* Small writes that follow one another: answered without waking Python for each, and handed over together.
 *
 * A write that Python has answered may be followed by others of the same kind (follow). Those are kept here and
 * answered at once, up to a bound. They are handed over before anything else of Python runs that could ask for them or
 * change what allowed them: before any other request, and before the serving loop waits (hand_over).
 */

#ifndef FUSEFS_GATHER_H
#define FUSEFS_GATHER_H

#include <Python.h>

#include <stdbool.h>
#include <stdint.h>
#include <sys/types.h>

#pragma GCC visibility push(hidden)

/* A session is made. */
void gather_begin(void);

/* As read(2) without waiting, the next request that is not such a write. EINTR: there is none. */
ssize_t gather_read(int fd, void *buffer, size_t size);

/* Whether the serving loop is our own, and a request comes within a moment. */
bool gather_expects(int fd);

/* Hand over what was taken, and take no more. */
void gather_end(void);

/* How many were taken. */
uint64_t gather_count(void);

/* Functions of the module. */
PyObject *follow(PyObject *module, PyObject *const *arguments, Py_ssize_t count);
PyObject *set_taker(PyObject *module, PyObject *callable);

#pragma GCC visibility pop

#define GATHER_METHODS \
    {"set_taker", set_taker, METH_O, \
     "Have small writes handed over by taker(fh, pieces, count, time_ns): offsets and bytes, in order, how many " \
     "writes they were, and when the last one was; None: take none."}, \
    {"follow", (PyCFunction)(void (*)(void))follow, METH_FASTCALL, \
     "Until anything else happens, writes to this open file are taken, of this user, with these flags of open(2)."},

#endif
