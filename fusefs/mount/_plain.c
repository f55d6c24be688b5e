#define PY_SSIZE_T_CLEAN
#include "_plain.h"

#include "_stat.h"

#include <errno.h>

static PyObject *finds, *stats, *lacks;
static long unit_bytes;
static uint64_t answered;

void plain_begin(void)
{
    PyGILState_STATE gil = PyGILState_Ensure();

    Py_CLEAR(finds);
    Py_CLEAR(stats);
    Py_CLEAR(lacks);
    answered = 0;
    PyGILState_Release(gil);
}

uint64_t plain_count(void)
{
    return answered;
}

/* Read (attributes or None, seconds for them[, seconds for the name]). False: there is no such answer. */
static bool entry_of(PyObject *told, struct fuse_entry_param *entry)
{
    PyObject *attr;

    if (!told || told == Py_None || !PyArg_ParseTuple(told, "Od|d", &attr, &entry->attr_timeout, &entry->entry_timeout))
        return false;
    if (attr != Py_None && !stat_of(attr, unit_bytes, &entry->attr))
        return false;
    entry->ino = entry->attr.st_ino;
    return true;
}

/* Python has been asked. Where that went wrong it is reported, and the handler has its turn. */
static bool ends(PyGILState_STATE gil, PyObject *asked, PyObject *told, bool answers)
{
    if (PyErr_Occurred())
        PyErr_WriteUnraisable(asked);
    Py_XDECREF(told);
    PyGILState_Release(gil);
    answered += answers;
    return answers;
}

bool plain_lookup(fuse_req_t req, fuse_ino_t parent, const char *name)
{
    struct fuse_entry_param entry = {0};

    if (!finds)
        return false;
    PyGILState_STATE gil = PyGILState_Ensure();
    PyObject *told = PyObject_CallFunction(finds, "Kyi", (unsigned long long)parent, name, (int)fuse_req_ctx(req)->pid);
    if (!ends(gil, finds, told, entry_of(told, &entry)))
        return false;
    if (entry.ino || entry.entry_timeout > 0)
        fuse_reply_entry(req, &entry);
    else
        fuse_reply_err(req, ENOENT);
    return true;
}

bool plain_getattr(fuse_req_t req, fuse_ino_t ino)
{
    struct fuse_entry_param entry = {0};

    if (!stats)
        return false;
    PyGILState_STATE gil = PyGILState_Ensure();
    PyObject *told = PyObject_CallFunction(stats, "Ki", (unsigned long long)ino, (int)fuse_req_ctx(req)->pid);
    if (!ends(gil, stats, told, entry_of(told, &entry)))
        return false;
    fuse_reply_attr(req, &entry.attr, entry.attr_timeout);
    return true;
}

/* Without a name: any. */
static bool lacking(fuse_req_t req, fuse_ino_t ino, const char *name)
{
    if (!lacks)
        return false;
    PyGILState_STATE gil = PyGILState_Ensure();
    PyObject *told = PyObject_CallFunction(lacks, "Kyi", (unsigned long long)ino, name, (int)fuse_req_ctx(req)->pid);
    return ends(gil, lacks, told, told == Py_True);
}

bool plain_getxattr(fuse_req_t req, fuse_ino_t ino, const char *name)
{
    if (!lacking(req, ino, name))
        return false;
    fuse_reply_err(req, ENODATA);
    return true;
}

bool plain_listxattr(fuse_req_t req, fuse_ino_t ino, size_t size)
{
    if (!lacking(req, ino, NULL))
        return false;
    if (size)
        fuse_reply_buf(req, NULL, 0);
    else /* only the length is asked for */
        fuse_reply_xattr(req, 0);
    return true;
}

/* --- for Python --------------------------------------------------------------------------------------------------- */

PyObject *answer_plainly(PyObject *module, PyObject *arguments)
{
    PyObject *lookup, *getattr, *xattr;

    (void)module;
    if (!PyArg_ParseTuple(arguments, "lOOO", &unit_bytes, &lookup, &getattr, &xattr))
        return NULL;
    Py_XSETREF(finds, Py_NewRef(lookup));
    Py_XSETREF(stats, Py_NewRef(getattr));
    Py_XSETREF(lacks, Py_NewRef(xattr));
    Py_RETURN_NONE;
}
