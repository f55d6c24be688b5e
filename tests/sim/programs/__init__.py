"""Programs on simulated mounts that know nothing but what they are answered, on a fake clock.

Mounts and the leader's side are the production code, as in ``mounts_world``, and meet the same troubles; chunk servers
are slow, away or full too, and epochs pass (``site``); harsh schedules have small limits (``narrow``). The checkers
(``states``, ``*_model``) are told what programs were, who is fenced, and after each entry of the log what a crash of
all mounts would leave (``durable``). ``contents``: files of up to some chunks are written, cut, punched, mapped,
copied, locked and appended to. ``tree``: names, attributes and small files, of which a fence may take a suffix and
nothing else. ``desk``: the same, changed by one program while others on its mount sync, close, lock and read its files.
"""
