/* What a request that is being started comes from. pyfuse3 does not hand that on; but its handler begins to run before
 * anything else does, so what is noted here is about that one. */

#include "_origin.h"
#include "_plain.h"
#include "_shown.h"

#include <stdbool.h>
#include <time.h>

static bool paged;      /* a read or write is of pages in the kernel */
static bool by_handle;  /* a question for attributes names an open file */
static uid_t writer;    /* whose a write is */
static pid_t thread;    /* and which thread's, or whose a read, listing, flush or fsync is */
static int write_flags; /* and by which flags of open(2) it goes */
static int only;        /* XATTR_CREATE or XATTR_REPLACE of an attribute that is set, or 0 */
static struct fuse_lowlevel_ops behind;

void origin_thread(fuse_req_t req)
{
    thread = fuse_req_ctx(req)->pid;
}

/* A read that fills pages is nobody's: only one that goes past them has an owner of locks. */
static void op_read(fuse_req_t req, fuse_ino_t ino, size_t size, off_t off, struct fuse_file_info *fi)
{
    paged = !fi->lock_owner;
    origin_thread(req);
    behind.read(req, ino, size, off, fi);
}

static void op_write_buf(fuse_req_t req, fuse_ino_t ino, struct fuse_bufvec *bufv, off_t off,
                         struct fuse_file_info *fi)
{
    paged = fi->writepage;
    writer = fuse_req_ctx(req)->uid;     /* who has opened the file may be another */
    write_flags = paged ? 0 : fi->flags; /* since then fcntl(2) may have changed them, and pwritev2(2) adds some */
    origin_thread(req);
    behind.write_buf(req, ino, bufv, off, fi);
}

static void op_fsync(fuse_req_t req, fuse_ino_t ino, int datasync, struct fuse_file_info *fi)
{
    origin_thread(req);
    behind.fsync(req, ino, datasync, fi);
}

static void op_fsyncdir(fuse_req_t req, fuse_ino_t ino, int datasync, struct fuse_file_info *fi)
{
    origin_thread(req);
    behind.fsyncdir(req, ino, datasync, fi);
}

/* Who reads has the size asked for through the open file; stat and fstat do not name it. */
static void op_getattr(fuse_req_t req, fuse_ino_t ino, struct fuse_file_info *fi)
{
    if (!fi && (shown_getattr(req, ino) || plain_getattr(req, ino)))
        return;
    by_handle = fi != NULL;
    behind.getattr(req, ino, fi);
}

/* The kernel sends its own idea of the time along with "now". It is of the kernel's last tick: up to 10 ms old, so a
 * file that was touched would be older than what was written to it before. And the change is of the same moment: who
 * compares them, as `find -used` does, would find a file used before it was changed. */
static void op_setattr(fuse_req_t req, fuse_ino_t ino, struct stat *attr, int to_set, struct fuse_file_info *fi)
{
    if (to_set & (FUSE_SET_ATTR_ATIME_NOW | FUSE_SET_ATTR_MTIME_NOW)) {
        clock_gettime(CLOCK_REALTIME, &attr->st_ctim);
        if (to_set & FUSE_SET_ATTR_ATIME_NOW)
            attr->st_atim = attr->st_ctim;
        if (to_set & FUSE_SET_ATTR_MTIME_NOW)
            attr->st_mtim = attr->st_ctim;
        to_set |= FUSE_SET_ATTR_CTIME;
    }
    behind.setattr(req, ino, attr, to_set, fi);
}

/* pyfuse3 would look first whether the attribute is there, and another mount might set it in between. */
static void op_setxattr(fuse_req_t req, fuse_ino_t ino, const char *name, const char *value, size_t size, int flags)
{
    only = flags;
    behind.setxattr(req, ino, name, value, size, 0);
}

void origin_before(struct fuse_lowlevel_ops *ops)
{
    behind = *ops;
    if (behind.read)
        ops->read = op_read;
    if (behind.write_buf)
        ops->write_buf = op_write_buf;
    if (behind.fsync)
        ops->fsync = op_fsync;
    if (behind.fsyncdir)
        ops->fsyncdir = op_fsyncdir;
    if (behind.getattr)
        ops->getattr = op_getattr;
    if (behind.setattr)
        ops->setattr = op_setattr;
    if (behind.setxattr)
        ops->setxattr = op_setxattr;
}

/* --- for Python --------------------------------------------------------------------------------------------------- */

static PyObject *taken(bool *noted)
{
    bool was = *noted;

    *noted = false;
    return PyBool_FromLong(was);
}

PyObject *take_paged(PyObject *module, PyObject *nothing)
{
    (void)module;
    (void)nothing;
    return taken(&paged);
}

PyObject *take_by_handle(PyObject *module, PyObject *nothing)
{
    (void)module;
    (void)nothing;
    return taken(&by_handle);
}

PyObject *take_writer(PyObject *module, PyObject *nothing)
{
    (void)module;
    (void)nothing;
    return Py_BuildValue("(kii)", (unsigned long)writer, (int)thread, write_flags);
}

PyObject *take_thread(PyObject *module, PyObject *nothing)
{
    (void)module;
    (void)nothing;
    return PyLong_FromLong(thread);
}

PyObject *take_only(PyObject *module, PyObject *nothing)
{
    (void)module;
    (void)nothing;
    return PyLong_FromLong(only);
}
