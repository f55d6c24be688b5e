#define PY_SSIZE_T_CLEAN
#include "_gather.h"

#include "_clock.h"

#include <errno.h>
#include <linux/fuse.h>
#include <poll.h>
#include <sched.h>
#include <stdbool.h>
#include <string.h>
#include <sys/uio.h>
#include <unistd.h>

#define WRITE_BYTES_MAX (64 * 1024) /* the copy of a larger one takes as long as it saves */
#define BYTES_MAX (256 * 1024)
#define WRITES_MAX 64
#define SPIN_NS 50000 /* after an answer, for the next request */

static PyObject *taker;
static bool following;
static uint64_t file;
static uint32_t writer, flags;

static char bytes[BYTES_MAX];
static size_t used;
static struct piece {
    uint64_t offset;
    size_t start;
} pieces[WRITES_MAX]; /* each reaches to the next one */
static size_t count;
static unsigned writes;
static struct timespec written_at; /* the last one: by the time they are handed over, the program has gone on */
static uint64_t taken;

void gather_begin(void)
{
    following = false;
    used = count = writes = 0;
    taken = 0;
}

uint64_t gather_count(void)
{
    return taken;
}

/* Keep what a request wants written; return whether it was. */
static bool takes(const struct fuse_in_header *header, size_t got)
{
    const struct fuse_write_in *write = (const void *)(header + 1);
    size_t size = write->size;

    if (!following || got < sizeof *header + sizeof *write || header->opcode != FUSE_WRITE)
        return false;
    if (write->fh != file || write->flags != flags || header->uid != writer || write->write_flags & FUSE_WRITE_CACHE)
        return false;
    if (got != sizeof *header + sizeof *write + size || size > WRITE_BYTES_MAX || size > BYTES_MAX - used)
        return false;
    if (writes == WRITES_MAX)
        return false;
    if (!count || write->offset != pieces[count - 1].offset + (used - pieces[count - 1].start))
        pieces[count++] = (struct piece){write->offset, used};
    memcpy(bytes + used, write + 1, size);
    clock_gettime(CLOCK_REALTIME, &written_at);
    used += size;
    writes++;
    taken++;
    return true;
}

/* That it cannot be sent is no matter: whoever asked is gone. */
static void answer(int fd, const struct fuse_in_header *header)
{
    struct fuse_write_out written = {.size = ((const struct fuse_write_in *)(header + 1))->size};
    struct fuse_out_header reply = {.len = sizeof reply + sizeof written, .unique = header->unique};
    struct iovec parts[] = {{&reply, sizeof reply}, {&written, sizeof written}};

    if (writev(fd, parts, 2) < 0)
        return;
}

/* Whether a request comes within a moment. Whoever is about to make one gets the CPU. */
static bool soon(int fd)
{
    struct pollfd asked = {.fd = fd, .events = POLLIN};
    uint64_t end_ns = clock_ns() + SPIN_NS;

    while (!poll(&asked, 1, 0)) {
        if (clock_ns() >= end_ns)
            return false;
        sched_yield();
    }
    return asked.revents == POLLIN;
}

bool gather_expects(int fd)
{
    return taker && soon(fd);
}

ssize_t gather_read(int fd, void *buffer, size_t size)
{
    ssize_t got;

    while ((got = read(fd, buffer, size)) > 0 && takes(buffer, (size_t)got)) {
        answer(fd, buffer);
        if (!soon(fd)) {
            errno = EINTR;
            return -1;
        }
    }
    if (count) {
        int error = errno;
        gather_end();
        errno = error;
    }
    if (got < 0 && errno == EAGAIN)
        errno = EINTR; /* pyfuse3 looks again after that only */
    following = false;
    return got;
}

static PyObject *piece(size_t index)
{
    size_t end = index + 1 < count ? pieces[index + 1].start : used;
    return Py_BuildValue("(Ky#)", (unsigned long long)pieces[index].offset, bytes + pieces[index].start,
                         (Py_ssize_t)(end - pieces[index].start));
}

void gather_end(void)
{
    PyGILState_STATE gil;
    PyObject *all, *result = NULL;
    unsigned answered = writes;
    long long time_ns = written_at.tv_sec * 1000000000LL + written_at.tv_nsec;

    following = false;
    if (!count)
        return;
    gil = PyGILState_Ensure();
    all = PyList_New((Py_ssize_t)count);
    for (size_t i = 0; all && i < count; i++) {
        PyObject *one = piece(i);
        if (!one)
            Py_CLEAR(all);
        else
            PyList_SET_ITEM(all, (Py_ssize_t)i, one);
    }
    used = count = writes = 0;
    if (all)
        result = PyObject_CallFunction(taker, "KOIL", (unsigned long long)file, all, answered, time_ns);
    if (!result)
        Py_FatalError("writes that were answered are lost"); /* the programs' next requests fail, as after any crash */
    Py_DECREF(result);
    Py_DECREF(all);
    PyGILState_Release(gil);
}

/* --- for Python --------------------------------------------------------------------------------------------------- */

PyObject *set_taker(PyObject *module, PyObject *callable)
{
    PyObject *before = taker;
    (void)module;
    if (callable != Py_None && !PyCallable_Check(callable)) {
        PyErr_SetString(PyExc_TypeError, "not callable");
        return NULL;
    }
    gather_end();
    taker = callable == Py_None ? NULL : Py_NewRef(callable);
    Py_XDECREF(before);
    Py_RETURN_NONE;
}

PyObject *follow(PyObject *module, PyObject *const *arguments, Py_ssize_t number)
{
    (void)module;
    if (number != 3) {
        PyErr_SetString(PyExc_TypeError, "follow(fh, uid, flags)");
        return NULL;
    }
    file = PyLong_AsUnsignedLongLong(arguments[0]);
    writer = (uint32_t)PyLong_AsUnsignedLong(arguments[1]);
    flags = (uint32_t)PyLong_AsLong(arguments[2]);
    if (PyErr_Occurred())
        return NULL;
    following = taker != NULL;
    Py_RETURN_NONE;
}
