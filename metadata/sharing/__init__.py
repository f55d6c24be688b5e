"""Who gets an inode that several sessions want, and when. All of it is pure and in the leader's memory.

Nothing here can make a mount show anything old: that is for ``metadata.leases`` alone. These can only withhold a lease,
recall one sooner, make a shared one of what could have been exclusive, or let a request wait before anything is done.

============== ====================================================== ==========================================
module         what it notices                                        what follows
============== ====================================================== ==========================================
``cooling``    an inode was taken from its owner                      nobody owns it for a while
``awaited``    others come at once for each new name in a directory   the next one is cool from the beginning
``followed``   others look at once at each of an inode's rare changes it is cool after the next one
``turns``      several change names in a directory; turns are long    nobody has a lease on it; each has it all
``timeslices`` several change an inode as fast as they can            they wait for turns, and own it in these
``precedence`` changes have overtaken a question that waited          they wait until it is answered
``forecast``   a mutation that is proposed will probably succeed      what it changes is recalled meanwhile
``rollcall``   a holder of what is claimed has been silent            the claim waits until he has answered
               who has waited for an answer has been silent           it comes without a lease
============== ====================================================== ==========================================
"""
