#define PY_SSIZE_T_CLEAN
#include "_lazy.h"

#include "_quiet.h"

#include <fcntl.h>
#include <stdbool.h>

#define LAZY (1ull << 61) /* in the numbers that are given here */
#define OPEN_MAX 16       /* of each kind; one more has a handler, and so all are handed over */

struct opening {
    uint64_t fh;
    fuse_ino_t ino;
    int flags;
    uid_t uid;
    pid_t thread;
    PyObject *told;
};

static struct kind {
    PyObject *asks, *takes;
    struct opening open[OPEN_MAX];
    size_t count;
    unsigned long closed; /* since the last were handed over */
} files, directories;

static struct fuse_lowlevel_ops behind;
static uint64_t numbered, answered;
static bool apart; /* the request that goes to a handler now closes an inode that is not open here */

uint64_t lazy_count(void)
{
    return answered;
}

static bool has(const struct kind *kind, fuse_ino_t ino)
{
    for (size_t i = 0; i < kind->count; i++)
        if (kind->open[i].ino == ino)
            return true;
    return false;
}

/* Answer an opening, where Python allows that; return whether it does. */
static bool opens(struct kind *kind, fuse_req_t req, fuse_ino_t ino, struct fuse_file_info *fi)
{
    const struct fuse_ctx *context = fuse_req_ctx(req);
    struct opening opening = {0, ino, fi->flags, context->uid, context->pid, NULL};
    PyGILState_STATE gil;
    bool allowed;

    if (!kind->asks || kind->count == OPEN_MAX)
        return false;
    gil = PyGILState_Ensure();
    opening.told = PyObject_CallFunction(kind->asks, "Ki", (unsigned long long)ino, (int)opening.thread);
    if (!opening.told)
        PyErr_WriteUnraisable(kind->asks);
    allowed = opening.told && opening.told != Py_None;
    if (allowed) {
        fi->fh = opening.fh = ++numbered | LAZY | QUIET;
        fi->keep_cache = opening.told != Py_False;
        fi->cache_readdir = kind == &directories;
        answered++;
        if (fuse_reply_open(req, fi) == 0) { /* else who asked is gone, and will not close it */
            kind->open[kind->count++] = opening;
            opening.told = NULL;
        }
    }
    Py_XDECREF(opening.told);
    PyGILState_Release(gil);
    return allowed;
}

/* Answer a last close, where Python has not heard of the opening; return whether that is so. */
static bool closes(struct kind *kind, fuse_req_t req, fuse_ino_t ino, uint64_t fh)
{
    for (struct opening *one = kind->open; one < kind->open + kind->count; one++) {
        if (one->fh == fh) {
            PyGILState_STATE gil = PyGILState_Ensure();
            Py_DECREF(one->told);
            PyGILState_Release(gil);
            *one = kind->open[--kind->count];
            kind->closed++;
            answered++;
            fuse_reply_err(req, 0);
            return true;
        }
    }
    apart = !has(kind, ino);
    return false;
}

static void op_open(fuse_req_t req, fuse_ino_t ino, struct fuse_file_info *fi)
{
    if (fi->flags & (O_ACCMODE | O_TRUNC | O_APPEND | O_DIRECT) || !opens(&files, req, ino, fi))
        behind.open(req, ino, fi);
}

static void op_release(fuse_req_t req, fuse_ino_t ino, struct fuse_file_info *fi)
{
    if (!closes(&files, req, ino, fi->fh))
        behind.release(req, ino, fi);
}

/* Only one reader at a time may use a listing that is kept, and Python does not know of those here. */
static void op_opendir(fuse_req_t req, fuse_ino_t ino, struct fuse_file_info *fi)
{
    if (has(&directories, ino) || !opens(&directories, req, ino, fi))
        behind.opendir(req, ino, fi);
}

static void op_releasedir(fuse_req_t req, fuse_ino_t ino, struct fuse_file_info *fi)
{
    if (!closes(&directories, req, ino, fi->fh))
        behind.releasedir(req, ino, fi);
}

void lazy_before(struct fuse_lowlevel_ops *ops)
{
    behind = *ops;
    answered = 0;
    if (behind.open && behind.release) {
        ops->open = op_open;
        ops->release = op_release;
    }
    if (behind.opendir && behind.releasedir) {
        ops->opendir = op_opendir;
        ops->releasedir = op_releasedir;
    }
}

static void hand_over_kind(struct kind *kind)
{
    PyGILState_STATE gil;
    PyObject *all, *result = NULL;
    unsigned long closed = kind->closed;

    if (!kind->count && !closed)
        return;
    gil = PyGILState_Ensure();
    all = PyList_New((Py_ssize_t)kind->count);
    for (size_t i = 0; all && i < kind->count; i++) {
        const struct opening *one = &kind->open[i];
        PyObject *item = Py_BuildValue("(KKikiN)", (unsigned long long)one->fh, (unsigned long long)one->ino, one->flags,
                                       (unsigned long)one->uid, (int)one->thread, one->told);
        if (!item)
            Py_CLEAR(all);
        else
            PyList_SET_ITEM(all, (Py_ssize_t)i, item);
    }
    kind->count = kind->closed = 0;
    if (all)
        result = PyObject_CallFunction(kind->takes, "Ok", all, closed);
    if (!result)
        Py_FatalError("openings that were answered are lost"); /* no recall would take their pages away */
    Py_DECREF(result);
    Py_DECREF(all);
    PyGILState_Release(gil);
}

void lazy_end(void)
{
    hand_over_kind(&files);
    hand_over_kind(&directories);
}

void lazy_handler_begins(void)
{
    if (!apart)
        lazy_end();
    apart = false;
}

/* --- for Python --------------------------------------------------------------------------------------------------- */

PyObject *open_lazily(PyObject *module, PyObject *arguments)
{
    PyObject *asks, *takes;
    struct kind *kind;
    int of_directories;

    (void)module;
    if (!PyArg_ParseTuple(arguments, "pOO", &of_directories, &asks, &takes))
        return NULL;
    if (!PyCallable_Check(asks) || !PyCallable_Check(takes)) {
        PyErr_SetString(PyExc_TypeError, "not callable");
        return NULL;
    }
    kind = of_directories ? &directories : &files;
    hand_over_kind(kind);
    Py_XSETREF(kind->asks, Py_NewRef(asks));
    Py_XSETREF(kind->takes, Py_NewRef(takes));
    Py_RETURN_NONE;
}
