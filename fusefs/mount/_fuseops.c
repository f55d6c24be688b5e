/* The requests that pyfuse3 has no handler for: locks, fallocate, lseek, copy_file_range, syncs, and who flushes; what
 * needs no handler (_quiet.c, _shown.c, _gather.c, _lazy.c, _plain.c); what pyfuse3 cannot say (_listing.c) or does not
 * hand on (_origin.c); what libfuse 3.14 does not know how to ask the kernel for (_agreed.c); and time-outs that count
 * from the request (_timeouts.c).
 *
 * Loaded with RTLD_GLOBAL before pyfuse3, this library's fuse_session_new is the one that pyfuse3 calls: it adds to the
 * table of operations and calls libfuse's. fuse_session_destroy likewise, because a request must not be answered after
 * it. Each request becomes a Request object (_request.c), given to one Python callable that answers now or later, in
 * this thread.
 *
 * Every entry from libfuse takes the GIL itself, whether or not the caller has it.
 */

#define PY_SSIZE_T_CLEAN
#define FUSE_USE_VERSION 314
#include <Python.h>

#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <fuse_lowlevel.h>
#include <string.h>

#include "_agreed.h"
#include "_gather.h"
#include "_lazy.h"
#include "_listing.h"
#include "_origin.h"
#include "_plain.h"
#include "_quiet.h"
#include "_request.h"
#include "_shown.h"
#include "_timeouts.h"

#define IOCTL_TYPE 0xF5 /* of those in syncing.py */

/* --- state: one mount in a process, as with pyfuse3 --------------------------------------------------------------- */

static PyObject *handler;                  /* what is given each request, or NULL: nothing is added */
static bool with_locks = true;             /* locks are among it */
static struct fuse_session *session;       /* the one that was made through us */
static struct fuse_lowlevel_ops original;  /* as pyfuse3 filled it in */
static bool left_unmasked;                 /* modes come without the umask applied */
static uint64_t flusher;                   /* lock owner of the flush that is being started */

/* --- from libfuse to Python --------------------------------------------------------------------------------------- */

/* Hand a request to the handler with the arguments that format says. Whatever goes wrong, it is answered. */
static void dispatch(fuse_req_t req, const char *name, const char *format, ...)
{
    PyGILState_STATE gil = PyGILState_Ensure();
    PyObject *arguments = NULL, *result = NULL;
    PyObject *request = request_new(req);
    va_list rest;

    lazy_end();
    if (!request) {
        fuse_reply_err(req, ENOMEM);
        PyErr_Clear();
        PyGILState_Release(gil);
        return;
    }
    va_start(rest, format);
    arguments = Py_VaBuildValue(format, rest);
    va_end(rest);
    if (arguments && handler)
        result = PyObject_CallFunction(handler, "sOO", name, request, arguments);
    if (!result) {
        if (PyErr_Occurred())
            PyErr_WriteUnraisable(handler);
        if ((req = request_take(request)))
            fuse_reply_err(req, EIO);
    }
    Py_XDECREF(result);
    Py_XDECREF(arguments);
    Py_DECREF(request);
    PyGILState_Release(gil);
}

static void op_init(void *userdata, struct fuse_conn_info *conn)
{
    if (original.init)
        original.init(userdata, conn);
    if (conn->capable & FUSE_CAP_DONT_MASK) { /* or the kernel applies the umask where a default ACL decides */
        conn->want |= FUSE_CAP_DONT_MASK;
        left_unmasked = true;
    }
    conn->want |= conn->capable & FUSE_CAP_CACHE_SYMLINKS; /* a target never changes, and no number is used again */
}

static void op_getlk(fuse_req_t req, fuse_ino_t ino, struct fuse_file_info *fi, struct flock *lock)
{
    dispatch(req, "getlk", "(KKKiLL)", (unsigned long long)ino, (unsigned long long)fi->fh,
             (unsigned long long)fi->lock_owner, (int)lock->l_type, (long long)lock->l_start, (long long)lock->l_len);
}

static void op_setlk(fuse_req_t req, fuse_ino_t ino, struct fuse_file_info *fi, struct flock *lock, int sleep)
{
    quiet_locking(ino);
    dispatch(req, "setlk", "(KKKiLLli)", (unsigned long long)ino, (unsigned long long)fi->fh,
             (unsigned long long)fi->lock_owner, (int)lock->l_type, (long long)lock->l_start, (long long)lock->l_len,
             (long)lock->l_pid, sleep);
}

static void op_flock(fuse_req_t req, fuse_ino_t ino, struct fuse_file_info *fi, int op)
{
    dispatch(req, "flock", "(KKKi)", (unsigned long long)ino, (unsigned long long)fi->fh,
             (unsigned long long)fi->lock_owner, op);
}

static void op_fallocate(fuse_req_t req, fuse_ino_t ino, int mode, off_t offset, off_t length,
                         struct fuse_file_info *fi)
{
    dispatch(req, "fallocate", "(KKiLL)", (unsigned long long)ino, (unsigned long long)fi->fh, mode,
             (long long)offset, (long long)length);
}

static void op_lseek(fuse_req_t req, fuse_ino_t ino, off_t offset, int whence, struct fuse_file_info *fi)
{
    dispatch(req, "lseek", "(KKLi)", (unsigned long long)ino, (unsigned long long)fi->fh, (long long)offset, whence);
}

static void op_copy_file_range(fuse_req_t req, fuse_ino_t ino_in, off_t off_in, struct fuse_file_info *fi_in,
                               fuse_ino_t ino_out, off_t off_out, struct fuse_file_info *fi_out, size_t length,
                               int flags)
{
    (void)ino_in;
    (void)ino_out;
    dispatch(req, "copy_file_range", "(KLKLKi)", (unsigned long long)fi_in->fh, (long long)off_in,
             (unsigned long long)fi_out->fh, (long long)off_out, (unsigned long long)length, flags);
}

static void op_access(fuse_req_t req, fuse_ino_t ino, int mask)
{
    if (mask == MASK_SYNCFS)
        dispatch(req, "syncfs", "()");
    else
        original.access(req, ino, mask);
}

static void op_ioctl(fuse_req_t req, fuse_ino_t ino, unsigned command, void *argument, struct fuse_file_info *fi,
                     unsigned flags, const void *in, size_t in_size, size_t out_size)
{
    (void)ino, (void)argument, (void)fi, (void)flags, (void)in, (void)in_size, (void)out_size;
    if (command >> 8 == IOCTL_TYPE)
        dispatch(req, "ioctl", "(I)", command);
    else
        fuse_reply_err(req, ENOSYS); /* as without a handler: isatty(3) asks of every other file */
}

static void op_flush(fuse_req_t req, fuse_ino_t ino, struct fuse_file_info *fi)
{
    if (quiet_flush(fi->fh, ino)) {
        fuse_reply_err(req, 0);
        return;
    }
    flusher = fi->lock_owner; /* pyfuse3's handler begins to run before anything else does */
    origin_thread(req);
    original.flush(req, ino, fi);
}

static void op_lookup(fuse_req_t req, fuse_ino_t parent, const char *name)
{
    if (shown_missing(parent, name))
        fuse_reply_err(req, ENOENT);
    else if (!plain_lookup(req, parent, name))
        original.lookup(req, parent, name);
}

static void op_getxattr(fuse_req_t req, fuse_ino_t ino, const char *name, size_t size)
{
    if (quiet_getxattr(ino, name))
        fuse_reply_err(req, ENODATA);
    else if (!plain_getxattr(req, ino, name))
        original.getxattr(req, ino, name, size);
}

static void op_listxattr(fuse_req_t req, fuse_ino_t ino, size_t size)
{
    if (!plain_listxattr(req, ino, size))
        original.listxattr(req, ino, size);
}

/* --- taking part in the making of a session ----------------------------------------------------------------------- */

void *in_libfuse(const char *name)
{
    Dl_info linked; /* by a function that is not replaced here: the library's name changes with its version */
    void *library = dladdr((void *)fuse_session_fd, &linked) ? dlopen(linked.dli_fname, RTLD_LAZY | RTLD_NOLOAD) : NULL;
    void *found = library ? dlsym(library, name) : NULL;
    if (library)
        dlclose(library);
    return found;
}

/* Ours in place of, and around, those of pyfuse3. */
static struct fuse_lowlevel_ops extended(const struct fuse_lowlevel_ops *op, size_t op_size)
{
    struct fuse_lowlevel_ops ops;

    memset(&ops, 0, sizeof ops);
    memcpy(&ops, op, op_size < sizeof ops ? op_size : sizeof ops);
    original = ops;
    left_unmasked = false;
    quiet_begin();
    shown_begin();
    plain_begin();
    listing_before(&ops);
    origin_before(&ops);
    lazy_before(&ops);
    agreed_begin();
    gather_begin();
    timeouts_begin();
    ops.init = op_init;
    if (with_locks) { /* else the kernel keeps them itself */
        ops.getlk = op_getlk;
        ops.setlk = op_setlk;
        ops.flock = op_flock;
    }
    ops.fallocate = op_fallocate;
    ops.lseek = op_lseek;
    ops.copy_file_range = op_copy_file_range;
    ops.ioctl = op_ioctl;
    if (original.access)
        ops.access = op_access;
    if (original.flush)
        ops.flush = op_flush;
    if (original.lookup)
        ops.lookup = op_lookup;
    if (original.getxattr)
        ops.getxattr = op_getxattr;
    if (original.listxattr)
        ops.listxattr = op_listxattr;
    return ops;
}

#if FUSE_MINOR_VERSION >= 17 /* the header has turned fuse_session_new into a call of this */

struct fuse_session *fuse_session_new_versioned(struct fuse_args *args, const struct fuse_lowlevel_ops *op,
                                                size_t op_size, struct libfuse_version *version, void *userdata)
{
    __typeof__(fuse_session_new_versioned) *real = in_libfuse("fuse_session_new_versioned");
    struct fuse_lowlevel_ops ops;

    if (!real || !handler)
        return real ? real(args, op, op_size, version, userdata) : NULL;
    ops = extended(op, op_size);
    return session = real(args, &ops, sizeof ops, version, userdata);
}

#define customize fuse_session_custom_io

#else

struct fuse_session *fuse_session_new(struct fuse_args *args, const struct fuse_lowlevel_ops *op, size_t op_size,
                                      void *userdata)
{
    __typeof__(fuse_session_new) *real = in_libfuse("fuse_session_new");
    struct fuse_lowlevel_ops ops;

    if (!real || !handler)
        return real ? real(args, op, op_size, userdata) : NULL;
    ops = extended(op, op_size);
    return session = real(args, &ops, sizeof ops, userdata);
}

static int customize(struct fuse_session *mounted, const struct fuse_custom_io *io, int fd)
{
    int (*real)(struct fuse_session *, const struct fuse_custom_io *, int) = in_libfuse("fuse_session_custom_io");

    return real ? real(mounted, io, fd) : -ENOSYS;
}

#endif

int fuse_session_mount(struct fuse_session *mounted, const char *mountpoint)
{
    int (*real)(struct fuse_session *, const char *);
    int error, fd;

    *(void **)&real = in_libfuse("fuse_session_mount");
    if (!real)
        return -1;
    error = real(mounted, mountpoint);
    if (error || !handler || mounted != session)
        return error; /* without it all works as libfuse has it */
    fd = fuse_session_fd(mounted);
    if (!customize(mounted, &agreeing_io, fd))
        fcntl(fd, F_SETFL, fcntl(fd, F_GETFL) | O_NONBLOCK); /* a request goes away when who asks is killed */
    return 0;
}

void fuse_session_destroy(struct fuse_session *ended)
{
    void (*real)(struct fuse_session *);

    if (ended == session) {
        PyGILState_STATE gil = PyGILState_Ensure();
        requests_gone();
        session = NULL;
        PyGILState_Release(gil);
    }
    *(void **)&real = in_libfuse("fuse_session_destroy");
    if (real)
        real(ended);
}

/* --- the module --------------------------------------------------------------------------------------------------- */

static PyObject *set_handler(PyObject *module, PyObject *callable)
{
    (void)module;
    if (callable != Py_None && !PyCallable_Check(callable)) {
        PyErr_SetString(PyExc_TypeError, "not callable");
        return NULL;
    }
    PyObject *before = handler;
    handler = callable == Py_None ? NULL : Py_NewRef(callable);
    Py_XDECREF(before);
    Py_RETURN_NONE;
}

static PyObject *take_locks(PyObject *module, PyObject *wanted)
{
    int truth = PyObject_IsTrue(wanted);
    (void)module;
    if (truth < 0)
        return NULL;
    with_locks = truth;
    Py_RETURN_NONE;
}

static PyObject *serving(PyObject *module, PyObject *nothing)
{
    (void)module;
    (void)nothing;
    return PyBool_FromLong(session != NULL);
}

static PyObject *unmasked(PyObject *module, PyObject *nothing)
{
    (void)module;
    (void)nothing;
    return PyBool_FromLong(left_unmasked);
}

static PyObject *take_flusher(PyObject *module, PyObject *nothing)
{
    uint64_t owner = flusher;
    (void)module;
    (void)nothing;
    flusher = 0;
    return PyLong_FromUnsignedLongLong(owner);
}

static PyObject *hand_over(PyObject *module, PyObject *nothing)
{
    (void)module;
    (void)nothing;
    gather_end();
    lazy_end();
    Py_RETURN_NONE;
}

static PyMethodDef module_methods[] = {
    {"set_handler", set_handler, METH_O, "Have requests handed to handler(name, request, arguments); None: to nobody."},
    {"take_locks", take_locks, METH_O, "Whether sessions that are made from now on hand over locks."},
    {"serving", serving, METH_NOARGS, "Whether the session that libfuse has was made through here."},
    {"waiting", requests_waiting, METH_NOARGS, "How many requests wait for their answer."},
    {"unmasked", unmasked, METH_NOARGS, "Whether the kernel leaves the umask to us."},
    AGREED_METHODS
    GATHER_METHODS
    LAZY_METHODS
    PLAIN_METHODS
    {"hand_over", hand_over, METH_NOARGS, "Pass gathered writes and lazy opens to Python, and stop gathering."},
    {"take_flusher", take_flusher, METH_NOARGS, "The lock owner of the flush whose handler begins now; then 0."},
    ORIGIN_METHODS
    {"quiet", quiet_counts, METH_NOARGS,
     "How many flushes, questions about capabilities, ends of listings, attributes, missing names, writes, openings and "
     "closings, and plain questions went to no handler."},
    {"set_incapable", set_incapable, METH_VARARGS,
     "An inode has no capabilities for so many seconds (0: not known), nor, if bare, any extended attribute."},
    {"show", (PyCFunction)(void (*)(void))show, METH_FASTCALL,
     "The kernel is told these attributes when it asks, for so many seconds, and of names that are not among these "
     "that they are missing; None: not all are known."},
    {"hide", hide, METH_O, "End show() for an inode. Return the seconds since it was last answered; None: not lately."},
    {"take_told", take_told, METH_O, "The thread that was told of an inode since the last call; 0: none, -1: several."},
    {"hide_all", hide_all, METH_NOARGS, "End show() for all inodes."},
    {"keep_listing", keep_listing, METH_O, "The kernel keeps the listing of what is opened next; True: as it has it."},
    {"listing_room", listing_room, METH_NOARGS, "How many entries fit at most into the listing that begins now."},
    {"pass_end", pass_end, METH_VARARGS, "The handler is asked for the end of a directory's listing; False: no more."},
    {"none_incapable", none_incapable, METH_NOARGS, "Undo set_incapable() for all inodes."},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "fusefs.mount._fuseops",
    .m_doc = "Requests of the kernel that pyfuse3 has no handler for.",
    .m_size = -1,
    .m_methods = module_methods,
};

PyMODINIT_FUNC PyInit__fuseops(void)
{
    PyObject *module;

    if (PyType_Ready(&RequestType) < 0)
        return NULL;
    module = PyModule_Create(&definition);
    if (!module)
        return NULL;
    if (PyModule_AddIntConstant(module, "QUIET", (long)QUIET) < 0 || PyModule_AddIntMacro(module, NAME_ONLY) < 0 ||
        PyModule_AddIntMacro(module, SOURCES) < 0 ||
        PyModule_AddObjectRef(module, "Request", (PyObject *)&RequestType) < 0) {
        Py_DECREF(module);
        return NULL;
    }
    return module;
}
