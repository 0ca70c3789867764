"""The commands `pull`, `publish` and `seed` as functions, for programs and notebooks. Read `pulling.py` first.

Keyword arguments have the names of the commands' options and accept the same strings. Other settings come from the
environment and the settings files, as `megalfs config show` lists them. These modules log, and leave signals alone.
A function may be called from any thread, even one with a running event loop: it runs its own loop in another thread.

The packages above this one share `arguments.py` and `loops.py`. Only `megalfs/__init__.py` says what is public.
"""
