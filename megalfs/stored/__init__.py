"""Stored versions: the cluster holds each of their files on several machines, and repairs them.

A *save* is one attempt to write a version, and a *commit* makes it one. Jobs save checkpoints (`committing.py`), and
uploads and pins any other directory (`storing.py`). A *run* is a name with its versions, and a *holder* is a machine
that has some of its files. The holders share the name's *book*: a *pin* there keeps a version, and a *mark* ends one.

`core/` has the rules; read `core/freeing.py` first. `holders.py` asks the machines, `answers.py` answers, and
`service.py` repairs.
"""
