/* What a request that is being started comes from, and pyfuse3 does not hand on: pages in the kernel, a read through an
 * open file; whose a write is, and how it is meant; and what a new attribute must find. */

#ifndef FUSEFS_ORIGIN_H
#define FUSEFS_ORIGIN_H

#define FUSE_USE_VERSION 314
#include <Python.h>

#include <fuse_lowlevel.h>

/* Put ourselves before these operations. */
__attribute__((visibility("hidden"))) void origin_before(struct fuse_lowlevel_ops *ops);

/* Note whose a request is that does not pass through them. */
__attribute__((visibility("hidden"))) void origin_thread(fuse_req_t req);

/* For the handler that begins now, before it awaits anything. The first two reset what they return. */
__attribute__((visibility("hidden"))) PyObject *take_paged(PyObject *module, PyObject *nothing);
__attribute__((visibility("hidden"))) PyObject *take_by_handle(PyObject *module, PyObject *nothing);
__attribute__((visibility("hidden"))) PyObject *take_writer(PyObject *module, PyObject *nothing);
__attribute__((visibility("hidden"))) PyObject *take_thread(PyObject *module, PyObject *nothing);
__attribute__((visibility("hidden"))) PyObject *take_only(PyObject *module, PyObject *nothing);

#define ORIGIN_METHODS \
    {"take_paged", take_paged, METH_NOARGS, \
     "Whether the read that begins now fills pages, or the write is of mapped ones; then False."}, \
    {"take_by_handle", take_by_handle, METH_NOARGS, \
     "Whether the question for attributes that begins now is a reader's; then False."}, \
    {"take_writer", take_writer, METH_NOARGS, \
     "Whose the write is that begins now, and by which flags of open(2) it goes."}, \
    {"take_thread", take_thread, METH_NOARGS, "The thread whose read, listing, flush or fsync begins now."}, \
    {"take_only", take_only, METH_NOARGS, \
     "XATTR_CREATE or XATTR_REPLACE, where the attribute that is set now must be new or there; else 0."},

#endif
