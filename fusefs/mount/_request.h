/* A request of the kernel as a Python object. Callers hold the GIL. */

#ifndef FUSEFS_REQUEST_H
#define FUSEFS_REQUEST_H

#define FUSE_USE_VERSION 314
#include <Python.h>

#include <fuse_lowlevel.h>

#pragma GCC visibility push(hidden)

extern PyTypeObject RequestType;

/* One that waits for its answer; NULL with an exception. */
PyObject *request_new(fuse_req_t req);

/* Take the pointer out, for an answer. NULL: there is nothing to answer any more. */
fuse_req_t request_take(PyObject *request);

/* The session is destroyed: none is answered from now on. */
void requests_gone(void);

/* waiting(): how many wait for their answers. */
PyObject *requests_waiting(PyObject *module, PyObject *nothing);

#pragma GCC visibility pop

#endif
