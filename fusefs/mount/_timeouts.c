#include "_timeouts.h"
#include "_clock.h"

#include <stddef.h>

#define WAITING_MAX 1024 /* each has a worker: more than fusefs.mount.run.WORKERS_ADMITTED_MAX */
#define SECOND_NS 1000000000u

static struct asked {
    uint64_t unique;
    uint64_t at_ns;
    uint32_t opcode;
} waiting[WAITING_MAX]; /* for a reply that has time-outs */
static int waiting_count;

void timeouts_begin(void)
{
    waiting_count = 0;
}

void timeouts_asked(const struct fuse_in_header *request)
{
    switch (request->opcode) {
    case FUSE_GETATTR:
    case FUSE_SETATTR:
    case FUSE_READDIRPLUS:
    case FUSE_LOOKUP:
    case FUSE_CREATE:
    case FUSE_MKNOD:
    case FUSE_MKDIR:
    case FUSE_SYMLINK:
    case FUSE_LINK:
        if (waiting_count < WAITING_MAX)
            waiting[waiting_count++] = (struct asked){request->unique, clock_ns(), request->opcode};
    }
}

static void shorten(uint64_t *seconds, uint32_t *nanoseconds, uint64_t by_ns)
{
    uint64_t given_ns = *seconds * SECOND_NS + *nanoseconds;
    uint64_t left_ns = given_ns > by_ns ? given_ns - by_ns : 0;

    *seconds = left_ns / SECOND_NS;
    *nanoseconds = (uint32_t)(left_ns % SECOND_NS);
}

static void shorten_entry(struct fuse_entry_out *entry, uint64_t by_ns)
{
    shorten(&entry->entry_valid, &entry->entry_valid_nsec, by_ns);
    shorten(&entry->attr_valid, &entry->attr_valid_nsec, by_ns);
}

static void shorten_body(uint32_t opcode, char *body, size_t size, uint64_t by_ns)
{
    if (opcode == FUSE_READDIRPLUS) {
        for (size_t at = 0; at + FUSE_NAME_OFFSET_DIRENTPLUS <= size;) {
            struct fuse_direntplus *listed = (void *)(body + at);
            shorten_entry(&listed->entry_out, by_ns);
            at += FUSE_DIRENTPLUS_SIZE(listed);
        }
    } else if (opcode == FUSE_GETATTR || opcode == FUSE_SETATTR) {
        struct fuse_attr_out *attr = (void *)body;
        shorten(&attr->attr_valid, &attr->attr_valid_nsec, by_ns);
    } else
        shorten_entry((void *)body, by_ns);
}

void timeouts_shorten(const struct iovec *reply, int count)
{
    const struct fuse_out_header *header = reply[0].iov_base;

    if (!header->unique)
        return;
    for (int i = waiting_count - 1; i >= 0; i--) {
        struct asked asked = waiting[i];
        if (asked.unique != header->unique)
            continue;
        waiting[i] = waiting[--waiting_count];
        if (count == 2 && !header->error)
            shorten_body(asked.opcode, reply[1].iov_base, reply[1].iov_len, clock_ns() - asked.at_ns);
        return;
    }
}
