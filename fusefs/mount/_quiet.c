/* What the kernel asks and Python need not be woken for. All of it runs in the thread that serves. */

#define PY_SSIZE_T_CLEAN
#include "_quiet.h"
#include "_clock.h"
#include "_gather.h"
#include "_lazy.h"
#include "_listing.h"
#include "_plain.h"
#include "_shown.h"

#include <string.h>

static uint64_t flushed, refused; /* how many were answered */

/* Closing a descriptor ends the fcntl locks that its process has on the file; otherwise nothing has to be done where it
 * was opened for reading only. Inodes that such a lock was ever asked for are remembered by some of their bits.
 */
#define LOCKED_BITS 65536

static uint64_t ever_locked[LOCKED_BITS / 64];

static uint64_t *locked_word(fuse_ino_t ino)
{
    return &ever_locked[ino % LOCKED_BITS / 64];
}

static uint64_t locked_bit(fuse_ino_t ino)
{
    return 1ull << (ino % 64);
}

void quiet_locking(fuse_ino_t ino)
{
    *locked_word(ino) |= locked_bit(ino);
}

bool quiet_flush(uint64_t fh, fuse_ino_t ino)
{
    bool quiet = (fh & QUIET) && !(*locked_word(ino) & locked_bit(ino));
    flushed += quiet;
    return quiet;
}

/* Before each write the kernel asks whether the file has capabilities to take away, and ls -l asks for other attributes.
 * Inodes that are known to have none of the first kind, or none at all (bare), for how long, are kept in a table of one
 * place for each, which later ones take.
 */
#define CAPABILITY "security.capability"
#define PLACES 8192

static struct place {
    fuse_ino_t ino;
    uint64_t until_ns;
    bool bare;
} incapable[PLACES];

/* What an inode may have; others are told that there is no such thing. */
static bool may_exist(const char *name)
{
    static const char *const spaces[] = {"user.", "security.", "trusted."};
    for (size_t i = 0; i < sizeof spaces / sizeof *spaces; i++)
        if (!strncmp(name, spaces[i], strlen(spaces[i])))
            return name[strlen(spaces[i])] != 0;
    return !strcmp(name, "system.posix_acl_access") || !strcmp(name, "system.posix_acl_default");
}

bool quiet_getxattr(fuse_ino_t ino, const char *name)
{
    const struct place *place = &incapable[ino % PLACES];
    bool quiet = place->ino == ino && (place->bare ? may_exist(name) : !strcmp(name, CAPABILITY)) &&
                 clock_ns() < place->until_ns;
    refused += quiet;
    return quiet;
}

void quiet_begin(void)
{
    memset(ever_locked, 0, sizeof ever_locked);
    memset(incapable, 0, sizeof incapable);
    flushed = refused = 0;
}

/* Each of these questions is followed by another at once: what it was asked for, or the last close. So the next request
 * is read here, which spares a round of pyfuse3's loop. Loaded for all to see, this is the function that it calls; it has
 * no more use for the buffer, and meets again whatever goes wrong with reading.
 */
#define IN_A_ROW_MAX 8

static uint64_t all_answered(void)
{
    return flushed + refused + listings_ended() + shown_count() + shown_missed() + lazy_count() + plain_count();
}

__attribute__((visibility("default"))) void fuse_session_process_buf(struct fuse_session *session,
                                                                     const struct fuse_buf *request)
{
    static void (*real)(struct fuse_session *, const struct fuse_buf *);
    uint64_t before;
    int left = IN_A_ROW_MAX;

    if (!real)
        *(void **)&real = in_libfuse("fuse_session_process_buf");
    do {
        before = all_answered();
        real(session, request);
    } while (all_answered() != before && --left && gather_expects(fuse_session_fd(session)) &&
             fuse_session_receive_buf(session, (struct fuse_buf *)request) > 0);
    if (all_answered() == before)
        lazy_handler_begins();
}

/* --- for Python --------------------------------------------------------------------------------------------------- */

PyObject *quiet_counts(PyObject *module, PyObject *nothing)
{
    (void)module;
    (void)nothing;
    return Py_BuildValue("KKKKKKKK", (unsigned long long)flushed, (unsigned long long)refused,
                         (unsigned long long)listings_ended(), (unsigned long long)shown_count(),
                         (unsigned long long)shown_missed(), (unsigned long long)gather_count(),
                         (unsigned long long)lazy_count(), (unsigned long long)plain_count());
}

PyObject *set_incapable(PyObject *module, PyObject *arguments)
{
    unsigned long long ino;
    double left_s;
    int bare;
    (void)module;
    if (!PyArg_ParseTuple(arguments, "Kdp", &ino, &left_s, &bare))
        return NULL;
    struct place *place = &incapable[ino % PLACES];
    if (left_s > 0) {
        place->ino = ino;
        place->until_ns = clock_ns() + (uint64_t)(left_s * 1e9);
        place->bare = bare;
    } else if (place->ino == ino)
        place->ino = 0;
    Py_RETURN_NONE;
}

PyObject *none_incapable(PyObject *module, PyObject *nothing)
{
    (void)module;
    (void)nothing;
    memset(incapable, 0, sizeof incapable);
    Py_RETURN_NONE;
}
