/* Listings that the kernel keeps, their ends, and entries without attributes.
 *
 * pyfuse3 has no way to say in its reply to OPENDIR that a listing is kept, so the reply passes through here: loaded for
 * all to see, this library's fuse_reply_open is the one that pyfuse3 calls.
 *
 * Who lists a directory asks until he is told that nothing follows. Where that was known with the last entry, its
 * position says so, and nobody is woken to say it again. But by that answer the kernel takes the listing that it keeps
 * for whole, so for a directory that was recalled while it is open the question is passed on.
 *
 * An entry whose node is 0 tells the kernel name, number and type, and is no look-up. pyfuse3 makes the node equal to
 * the number, so its entries pass through here too.
 */

#define PY_SSIZE_T_CLEAN
#include "_listing.h"
#include "_origin.h"

static enum { NOT, ANEW, ON } next; /* how the next directory is opened */

__attribute__((visibility("default"))) int fuse_reply_open(fuse_req_t req, const struct fuse_file_info *fi)
{
    static int (*real)(fuse_req_t, const struct fuse_file_info *);
    struct fuse_file_info opened = *fi;

    if (!real) {
        *(void **)&real = in_libfuse("fuse_reply_open");
        if (!real)
            return -1;
    }
    if (next != NOT) {
        opened.cache_readdir = 1;
        opened.keep_cache = next == ON;
        next = NOT;
    }
    return real(req, &opened);
}

/* --- entries without attributes ----------------------------------------------------------------------------------- */

__attribute__((visibility("default"))) size_t fuse_add_direntry_plus(fuse_req_t req, char *buffer, size_t size,
                                                                     const char *name,
                                                                     const struct fuse_entry_param *entry, off_t position)
{
    static size_t (*real)(fuse_req_t, char *, size_t, const char *, const struct fuse_entry_param *, off_t);
    struct fuse_entry_param named = {.attr = {.st_ino = entry->attr.st_ino, .st_mode = entry->attr.st_mode}};

    if (!real) {
        *(void **)&real = in_libfuse("fuse_add_direntry_plus");
        if (!real)
            Py_FatalError("libfuse has no fuse_add_direntry_plus"); /* no answer means: the directory ends here */
    }
    return real(req, buffer, size, name, entry->generation == NAME_ONLY ? &named : entry, position);
}

/* --- ends --------------------------------------------------------------------------------------------------------- */

#define ENDS (1 << 30) /* in a position: fusefs.mount.handlers.directories.END */
#define PLACES 1024    /* directories that share one only have their ends passed on for nothing */

static void (*readdirplus)(fuse_req_t, fuse_ino_t, size_t, off_t, struct fuse_file_info *);
static uint64_t ended;
static unsigned passing[PLACES]; /* how many directories in each */
static size_t room_bytes; /* of the reply that is begun now */

static void op_readdirplus(fuse_req_t req, fuse_ino_t ino, size_t size, off_t offset, struct fuse_file_info *fi)
{
    room_bytes = size;
    origin_thread(req);
    if (offset & ENDS && !passing[ino % PLACES]) {
        ended++;
        fuse_reply_buf(req, NULL, 0);
    } else
        readdirplus(req, ino, size, offset, fi);
}

void listing_before(struct fuse_lowlevel_ops *ops)
{
    readdirplus = ops->readdirplus;
    ended = 0;
    if (readdirplus)
        ops->readdirplus = op_readdirplus;
}

uint64_t listings_ended(void)
{
    return ended;
}

/* --- for Python --------------------------------------------------------------------------------------------------- */

PyObject *listing_room(PyObject *module, PyObject *nothing)
{
    static const struct fuse_entry_param any;
    (void)module;
    (void)nothing;
    return PyLong_FromSize_t(room_bytes / fuse_add_direntry_plus(NULL, NULL, 0, "x", &any, 0));
}

PyObject *pass_end(PyObject *module, PyObject *arguments)
{
    unsigned long long ino;
    int passed;
    (void)module;
    if (!PyArg_ParseTuple(arguments, "Kp", &ino, &passed))
        return NULL;
    passing[ino % PLACES] += passed ? 1 : -1;
    Py_RETURN_NONE;
}

PyObject *keep_listing(PyObject *module, PyObject *kept)
{
    int truth = PyObject_IsTrue(kept);
    (void)module;
    if (truth < 0)
        return NULL;
    next = truth ? ON : ANEW;
    Py_RETURN_NONE;
}
