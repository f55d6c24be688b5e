/* The kernel offers what it can in its first request, INIT, and takes what the reply repeats. libfuse 3.14 drops the
 * flags that it does not know, so they are read off the request and added to the reply on their way.
 */

#define PY_SSIZE_T_CLEAN
#include "_agreed.h"
#include "_gather.h"
#include "_timeouts.h"

#include <linux/fuse.h>
#include <stdbool.h>
#include <stddef.h>
#include <sys/uio.h>
#include <unistd.h>

#define DIRECT_IO_ALLOW_MMAP (1ull << 36) /* Linux 6.6 and later */
#define HAS_SYNCFS (1ull << 44)           /* offered to root only */
#define HAS_SYNCFS_MINOR 47

#define BOTH(init) ((init)->flags | ((init)->flags & FUSE_INIT_EXT ? (uint64_t)(init)->flags2 << 32 : 0))

/* Without parallel operations the kernel has one look-up after the other in a directory: where one waits for its
 * deadline, the last of many programs would wait for as many. */
static const uint64_t wanted = DIRECT_IO_ALLOW_MMAP | FUSE_HANDLE_KILLPRIV_V2 | FUSE_PARALLEL_DIROPS;
static uint64_t offered; /* of these, in the request that was read last; until the reply */
static uint64_t agreed;
static uint32_t minor;
static bool with_syncs;

static ssize_t io_read(int fd, void *buffer, size_t size, void *userdata)
{
    ssize_t got = gather_read(fd, buffer, size);
    struct fuse_in_header *header = buffer;
    const struct fuse_init_in *init = (const void *)(header + 1);

    (void)userdata;
    if (got >= (ssize_t)(sizeof *header + offsetof(struct fuse_init_in, flags2)) && header->opcode == FUSE_INIT) {
        minor = init->minor; /* before Linux 5.17 the request ends with the first 32 flags */
        offered = (wanted | (with_syncs && minor >= HAS_SYNCFS_MINOR ? HAS_SYNCFS : 0)) & BOTH(init);
    } else if (got >= (ssize_t)(sizeof *header + sizeof(struct fuse_access_in)) && header->opcode == FUSE_SYNCFS) {
        header->opcode = FUSE_ACCESS;
        ((struct fuse_access_in *)(header + 1))->mask = MASK_SYNCFS;
    } else if (got >= (ssize_t)sizeof *header)
        timeouts_asked(header);
    return got;
}

static ssize_t io_writev(int fd, struct iovec *iov, int count, void *userdata)
{
    (void)userdata;
    if (offered) { /* this is the reply to INIT: the kernel asks nothing else before it has it */
        const struct fuse_out_header *header = iov[0].iov_base;
        if (count == 2 && header->error == 0 && iov[1].iov_len >= sizeof(struct fuse_init_out)) {
            struct fuse_init_out *init = iov[1].iov_base;
            init->flags |= (uint32_t)offered;
            if (offered >> 32) {
                init->flags |= FUSE_INIT_EXT;
                init->flags2 |= (uint32_t)(offered >> 32);
            }
            /* A "congested" kernel drops its read-ahead and then asks for page after page, as with ten readers at once.
             * Without that they wait for one of the max_background requests. libfuse would not let this exceed it. */
            init->congestion_threshold = UINT16_MAX;
            agreed = offered;
        }
        offered = 0;
    }
    timeouts_shorten(iov, count);
    return writev(fd, iov, count);
}

const struct fuse_custom_io agreeing_io = {.read = io_read, .writev = io_writev};

void agreed_begin(void)
{
    offered = agreed = 0;
    minor = 0;
}

PyObject *take_syncs(PyObject *module, PyObject *wish)
{
    (void)module;
    with_syncs = wish == Py_True;
    Py_RETURN_NONE;
}

PyObject *maps_direct(PyObject *module, PyObject *nothing)
{
    (void)module;
    (void)nothing;
    return PyBool_FromLong((agreed & DIRECT_IO_ALLOW_MMAP) != 0);
}

PyObject *protocol_minor(PyObject *module, PyObject *nothing)
{
    (void)module;
    (void)nothing;
    return PyLong_FromUnsignedLong(minor);
}
