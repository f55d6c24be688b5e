"""pyfuse3's request handlers over a Volume, by what they are about.

They translate between FUSE and ``fusefs.client``, where the semantics live; keep the kernel's caches coherent; and
repeat permission checks that the kernel may have made with old attributes. All but ``forget`` are wrapped by
``handler`` or ``locked``: an exception that reached pyfuse3's loop would end the mount.
"""
