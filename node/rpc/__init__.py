"""Requests and replies between processes. The only package that imports zmq.

``Transport`` holds the sockets of a process; ``Connection`` is a client's end, ``Server`` the other. ``memory`` carries
the same protocol inside one process, for tests and simulation. ``NOTES.md`` says why it is built like this.
Nothing is imported here: who only reads a key does without trio, which is half of the time that a command takes.
"""
