"""The part of checkpoints that runs in a training job. Read `saving.py` first.

A *job* is one program with all its *ranks*, and the *coordinator* is the rank that decides for all. `saving.py` and
`restoring.py` serve both doors: `megalfs.Checkpoints` in `directories.py` and `job.py`, and `megalfs.dcp`. Only the
callbacks and the `Ranks` of a distributed job import a framework.

Experiments that gained nothing (bench/NOTES.md has the method):

- Restoring in runs of 2 MiB instead of 16: 50 MB less memory, and the same time.
- Restoring files that have just arrived by a copy in the kernel, without a second check: 0.06 of 1.3 s for 512 MiB.
- Starting the disk's writes during a save's copy: the syncs gain what the copy loses.
"""
