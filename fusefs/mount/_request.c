/* A request of the kernel as a Python object.
 *
 * Who owns what: libfuse owns a fuse_req until it is answered, and frees it then. A Request holds the pointer until
 * that moment, and not longer: every answer takes it out first. A Request that nobody answers answers EIO when it is
 * collected. What is still unanswered when the session is destroyed is let go (requests_gone). Interrupts come from
 * libfuse for unanswered requests only, in the serving thread; a callback holds a lock of libfuse's that answering does
 * not need but fuse_req_interrupt_func does, so callbacks are registered once and never from a callback.
 */

#define PY_SSIZE_T_CLEAN
#include "_request.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>

typedef struct Request {
    PyObject_HEAD
    fuse_req_t req;           /* NULL once it was answered */
    PyObject *on_interrupt;   /* or NULL */
    struct Request *next, *previous;
    long pid;
    unsigned long uid;
} Request;

static Request *unanswered;

static void link_in(Request *self)
{
    self->previous = NULL;
    self->next = unanswered;
    if (unanswered)
        unanswered->previous = self;
    unanswered = self;
}

fuse_req_t request_take(PyObject *request)
{
    Request *self = (Request *)request;
    fuse_req_t req = self->req;
    if (!req)
        return NULL;
    self->req = NULL;
    if (self->previous)
        self->previous->next = self->next;
    else
        unanswered = self->next;
    if (self->next)
        self->next->previous = self->previous;
    self->next = self->previous = NULL;
    return req;
}

void requests_gone(void)
{
    while (unanswered)
        request_take((PyObject *)unanswered);
}

static void request_dealloc(PyObject *object)
{
    Request *self = (Request *)object;
    PyObject *error_type, *error, *traceback;
    fuse_req_t req = request_take(object);

    PyErr_Fetch(&error_type, &error, &traceback);
    if (req)
        fuse_reply_err(req, EIO);
    Py_CLEAR(self->on_interrupt);
    PyErr_Restore(error_type, error, traceback);
    Py_TYPE(object)->tp_free(object);
}

/* After an answer: nobody interrupts it any more. That libfuse could not send it is no matter: whoever asked is gone. */
static PyObject *answered(PyObject *object, fuse_req_t req, int error)
{
    (void)error;
    Py_CLEAR(((Request *)object)->on_interrupt);
    return PyBool_FromLong(req != NULL);
}

static PyObject *request_finish(PyObject *object, PyObject *argument)
{
    long number = PyLong_AsLong(argument);
    if (number == -1 && PyErr_Occurred())
        return NULL;
    if (number < 0 || number > 4095) {
        PyErr_SetString(PyExc_ValueError, "not an error number");
        return NULL;
    }
    fuse_req_t req = request_take(object);
    return answered(object, req, req ? fuse_reply_err(req, (int)number) : 0);
}

static PyObject *request_count(PyObject *object, PyObject *argument)
{
    size_t count = PyLong_AsSize_t(argument);
    if (count == (size_t)-1 && PyErr_Occurred())
        return NULL;
    fuse_req_t req = request_take(object);
    return answered(object, req, req ? fuse_reply_write(req, count) : 0);
}

static PyObject *request_position(PyObject *object, PyObject *argument)
{
    long long offset = PyLong_AsLongLong(argument);
    if (offset == -1 && PyErr_Occurred())
        return NULL;
    fuse_req_t req = request_take(object);
    return answered(object, req, req ? fuse_reply_lseek(req, offset) : 0);
}

static PyObject *request_controlled(PyObject *object, PyObject *nothing)
{
    fuse_req_t req = request_take(object);
    (void)nothing;
    return answered(object, req, req ? fuse_reply_ioctl(req, 0, NULL, 0) : 0);
}

static PyObject *request_lock(PyObject *object, PyObject *arguments)
{
    int kind;
    long long start, length;
    long pid;
    struct flock lock;

    if (!PyArg_ParseTuple(arguments, "iLLl", &kind, &start, &length, &pid))
        return NULL;
    memset(&lock, 0, sizeof lock);
    lock.l_type = (short)kind;
    lock.l_whence = SEEK_SET;
    lock.l_start = start;
    lock.l_len = length;
    lock.l_pid = (pid_t)pid;
    fuse_req_t req = request_take(object);
    return answered(object, req, req ? fuse_reply_lock(req, &lock) : 0);
}

static void interrupted(fuse_req_t req, void *data)
{
    PyGILState_STATE gil = PyGILState_Ensure();
    Request *self = data;
    (void)req;
    Py_INCREF(self);
    if (self->req && self->on_interrupt) {
        PyObject *callback = Py_NewRef(self->on_interrupt);
        PyObject *result = PyObject_CallNoArgs(callback);
        if (result)
            Py_DECREF(result);
        else
            PyErr_WriteUnraisable(callback);
        Py_DECREF(callback);
    }
    Py_DECREF(self);
    PyGILState_Release(gil);
}

static PyObject *request_on_interrupt(PyObject *object, PyObject *callable)
{
    Request *self = (Request *)object;
    if (!PyCallable_Check(callable)) {
        PyErr_SetString(PyExc_TypeError, "not callable");
        return NULL;
    }
    if (self->on_interrupt) {
        PyErr_SetString(PyExc_RuntimeError, "there is a callback already");
        return NULL;
    }
    Py_INCREF(callable);
    self->on_interrupt = callable;
    if (self->req)
        fuse_req_interrupt_func(self->req, interrupted, self); /* calls at once where it came before */
    Py_RETURN_NONE;
}

static PyObject *request_is_open(PyObject *object, void *closure)
{
    (void)closure;
    return PyBool_FromLong(((Request *)object)->req != NULL);
}

static PyObject *request_pid(PyObject *object, void *closure)
{
    (void)closure;
    return PyLong_FromLong(((Request *)object)->pid);
}

static PyObject *request_uid(PyObject *object, void *closure)
{
    (void)closure;
    return PyLong_FromUnsignedLong(((Request *)object)->uid);
}

static PyMethodDef request_methods[] = {
    {"finish", request_finish, METH_O, "Answer with an errno, 0: success. False where it was answered before."},
    {"count", request_count, METH_O, "Answer with a number of bytes."},
    {"position", request_position, METH_O, "Answer with an offset."},
    {"controlled", request_controlled, METH_NOARGS, "Answer an ioctl with success."},
    {"lock", request_lock, METH_VARARGS, "Answer with a lock: type, start, length (0: to the end), pid."},
    {"on_interrupt", request_on_interrupt, METH_O, "Have a callable called when whoever asked is interrupted; once."},
    {NULL, NULL, 0, NULL},
};

static PyGetSetDef request_getset[] = {
    {"open", request_is_open, NULL, "Whether it waits for its answer.", NULL},
    {"pid", request_pid, NULL, "The thread that asks.", NULL},
    {"uid", request_uid, NULL, "The user that asks.", NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

PyTypeObject RequestType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "fusefs.mount._fuseops.Request",
    .tp_doc = "A request of the kernel that waits for its answer.",
    .tp_basicsize = sizeof(Request),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_dealloc = request_dealloc,
    .tp_methods = request_methods,
    .tp_getset = request_getset,
};

PyObject *request_new(fuse_req_t req)
{
    Request *self = PyObject_New(Request, &RequestType);
    const struct fuse_ctx *context = fuse_req_ctx(req);
    if (!self)
        return NULL;
    self->req = req;
    self->on_interrupt = NULL;
    self->pid = context->pid;
    self->uid = context->uid;
    link_in(self);
    return (PyObject *)self;
}

PyObject *requests_waiting(PyObject *module, PyObject *nothing)
{
    long count = 0;
    (void)module;
    (void)nothing;
    for (Request *one = unanswered; one; one = one->next)
        count++;
    return PyLong_FromLong(count);
}
