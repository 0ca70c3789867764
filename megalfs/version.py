"""The version of megalfs, for pyproject.toml too."""

__version__ = "0.5.0"
