"""Sizes as people read them."""

UNITS = ("B", "KiB", "MiB", "GiB", "TiB")


def size_text(size: float) -> str:
    """`812 B`, `86.7 MiB`: three digits and the unit."""
    for unit in UNITS[:-1]:
        if size < 1000 or (unit != "B" and size < 1024):
            return _three_digits(size, unit)
        size /= 1024
    return _three_digits(size, UNITS[-1])


def _three_digits(size: float, unit: str) -> str:
    return f"{size:.0f} {unit}" if unit == "B" or size >= 99.95 else f"{size:.1f} {unit}"
