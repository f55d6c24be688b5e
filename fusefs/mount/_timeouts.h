/* Time-outs in replies count from when the request was read.
 *
 * They are worked out from what is left of a lease, but the kernel counts them from when the reply arrives. A process
 * that is stopped or paged out in between would have it believe the answer beyond that lease, and when nobody takes it
 * back any more. So the time that a request has spent here is taken off, as the last thing before its reply is written.
 */

#ifndef FUSEFS_TIMEOUTS_H
#define FUSEFS_TIMEOUTS_H

#include <linux/fuse.h>
#include <sys/uio.h>

#pragma GCC visibility push(hidden)

/* A session is made. */
void timeouts_begin(void);

/* This request has just been read. */
void timeouts_asked(const struct fuse_in_header *request);

/* This reply is about to be written. Notifications may pass too, in any thread. */
void timeouts_shorten(const struct iovec *reply, int count);

#pragma GCC visibility pop

#endif
