/* What the kernel and we agree on in its first request, beyond what libfuse 3.14 knows of. */

#ifndef FUSEFS_AGREED_H
#define FUSEFS_AGREED_H

#define FUSE_USE_VERSION 314
#include <Python.h>

#include <fuse_lowlevel.h>

/* libfuse has no handler for SYNCFS, so that comes as an ACCESS with this mask: it is as long, and answered alike. The
 * kernel sends none, because it checks permissions itself. */
#define MASK_SYNCFS 0x40000000

/* Requests and replies of a session have to pass through here. */
extern __attribute__((visibility("hidden"))) const struct fuse_custom_io agreeing_io;

/* Nothing is agreed on yet. */
__attribute__((visibility("hidden"))) void agreed_begin(void);

__attribute__((visibility("hidden"))) PyObject *maps_direct(PyObject *module, PyObject *nothing);
__attribute__((visibility("hidden"))) PyObject *protocol_minor(PyObject *module, PyObject *nothing);
__attribute__((visibility("hidden"))) PyObject *take_syncs(PyObject *module, PyObject *wish);

#define AGREED_METHODS \
    {"take_syncs", take_syncs, METH_O, "Whether to agree from now on where the kernel offers to pass sync(2) on."}, \
    {"maps_direct", maps_direct, METH_NOARGS, "Whether files that are open for direct I/O can be mapped shared."}, \
    {"protocol_minor", protocol_minor, METH_NOARGS, "Which version of protocol 7 the kernel speaks; 0: not known yet."},

#endif
