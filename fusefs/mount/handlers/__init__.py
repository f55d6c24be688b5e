"""pyfuse3's request handlers over a Volume, by what they are about: translation only.

What a method here may do is turn numbers into handles, Attr into EntryAttributes and count what the kernel looked up.
Semantics live in ``fusefs.client``. Every handler is wrapped by ``handler`` or ``locked``: no exception reaches
pyfuse3's loop, which would end the mount.
"""
