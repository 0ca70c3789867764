"""Checkpoints: the versions of a training run, with each file on several machines of a cluster.

A *run* is a name with its versions. A *save* is one attempt to write a version, and a *commit* makes it one. A *holder*
is a machine that has some of its files. A *pin* keeps a version for good.

`core/` has the rules; read `core/freeing.py` first. `holders.py` asks the machines, `answers.py` answers, and
`service.py` repairs.
"""
