"""The reference implementation of weight compression, in plain Python. The kernels match it bit for bit.

A number is split into fields: the exponent, the sign with the top of the mantissa, and the rest of the mantissa.
Each field of a block is written in levels, with digits of one or two bits. A level assigns digits to the most
frequent remaining symbols, and passes the others to the next level. The remainder follows the last level. This
module also defines how the encoder chooses levels; a decoder accepts any choice.

Encoded weights exist only in transit. A block has 64 KiB, and the last one may have less. Its lead is the number of
bytes before its first whole number. An encoded block contains, in order:

1. One byte: the element type plus 16 times the lead. Type 0 means other data, which follows unchanged.
2. The bytes before the first whole number, then the bytes after the last one.
3. The fields of this table. Each holds one symbol for every number.

    element type   exponent bits   mantissa bits beside the sign   bits of further fields
    1, BF16        8               7
    2, F16         5               0                               2 and 8
    3, F32         8               7                               8 and 8
    4, F8_E4M3     4               1                               2
    5, F8_E5M2     5               0                               2

A field is a sequence of levels. A level consists of the byte 1, three symbols and two bit planes. The planes give
each number a two-bit digit. Digits 0, 1 and 2 select one of the symbols, and 3 defers the number to the next level.
A level with three equal symbols has only one plane, which supplies both bits of each digit. The field ends with the
byte 0 and the remaining symbols, one byte each. If those are all equal, it ends with the byte 2 and that symbol
instead.

If 128 is added to the first byte, the block is a difference to an equally long block of the base. Each number is
stored as its distance from the base's number, counted in representable values. Distances are zigzag encoded: 0, -1,
1, -2, 2 become 0 to 4. The block has one field for each exponent that occurs in the base. The symbol 255 is an
escape: that distance follows after all fields, as wide as a number. If 192 is added, the difference states its
form: sparse for a training step, bit lengths for a fine-tune, bytes or nibbles for integers. `differences.py`
defines these.
"""

from collections.abc import Buffer, Callable, Iterable, Sequence
from typing import Final

BLOCK_BYTES: Final = 64 << 10
LEVELS_MAX: Final = 32
SAMPLE_LINES, LINE = 32, 64
DISTINCT_MAX: Final = 64
LEVEL_BITS, LEVEL_BITS_LOOK = 24, 1
LOOK_PLACES, LOOK_NUMBERS, LOOK_BYTES_MIN = 4, 32, 2048
AS_IT_IS, LEVEL, ONE_SYMBOL = range(3)
AGAINST_BASE, HAS_FORM, MANY_STEPS = 0x80, 0xC0, 255

# Element types by their safetensors names: bytes per number, and bits per field. The first field is the exponent.
# The sign is the highest bit of the second field.
ELEMENTS: Final = {
    "BF16": (2, (8, 8)),
    "F16": (2, (5, 1, 2, 8)),
    "F32": (4, (8, 8, 8, 8)),
    "F8_E4M3": (1, (4, 2, 2)),
    "F8_E5M2": (1, (5, 1, 2)),
}
NAMES = ("", *ELEMENTS)  # indexed by the type in a block's first byte; 0 is a raw block


def width_of(element: str) -> int:
    """The bytes of one number. Data without an element type consists of bytes."""
    return ELEMENTS[element][0] if element else 1


def _fields(number: int, width: int, bits: Sequence[int]) -> list[int]:
    sign, below = number >> 8 * width - 1, number & (1 << 8 * width - 1) - 1
    shift = 8 * width - 1 - bits[0]
    fields = [below >> shift]
    for i, each in enumerate(bits[1:]):
        shift -= each - (i == 0)
        field = below >> shift & (1 << each - (i == 0)) - 1
        fields.append(field | sign << each - 1 if i == 0 else field)
    return fields


def _number(fields: Sequence[int], bits: Sequence[int]) -> int:
    """Joins fields. An invalid symbol that is too wide spills into the higher bits, as it does in the kernels."""
    sign = fields[1] >> bits[1] - 1 & 1
    number = (sign << bits[0] | fields[0]) << bits[1] - 1 | fields[1] & (1 << bits[1] - 1) - 1
    for field, each in zip(fields[2:], bits[2:], strict=True):
        number = number << each | field
    return number & (1 << sum(bits)) - 1


def _ranked(symbols: Iterable[int]) -> list[tuple[int, int]]:
    """Pairs of frequency and symbol, the most frequent first."""
    seen = [0] * 256
    for symbol in symbols:
        seen[symbol] += 1
    return sorted(
        ((count, symbol) for symbol, count in enumerate(seen) if count), key=lambda x: (-x[0], x[1])
    )


def _plan(ranked: list[tuple[int, int]], level_bits: int) -> tuple[int, list[tuple[int, ...]]]:
    """The smallest size in bits for these frequencies, and the three symbols of each level.

    A level with one-bit digits repeats one symbol three times.
    """
    left = sum(count for count, _ in ranked)
    if len(ranked) > DISTINCT_MAX:
        return 8 * left, []
    end = len(ranked)
    # For the symbols from each rank on: their size in bits, and the digit width or 0.
    plans: list[tuple[int, int]] = [(0, 0)] * (end + 1)
    left = 0
    for i in reversed(range(end)):
        left += ranked[i][0]
        if i and i == end - 1:
            continue  # the last remaining symbol costs nothing
        best = (8 * left, 0)
        if i + 3 <= end and level_bits + 2 * left + plans[i + 3][0] < best[0]:
            best = (level_bits + 2 * left + plans[i + 3][0], 2)
        if level_bits + left + plans[i + 1][0] < best[0]:
            best = (level_bits + left + plans[i + 1][0], 1)
        plans[i] = best
    levels, i = [], 0
    while plans[i][1]:
        step = 3 if plans[i][1] == 2 else 1
        chosen = tuple(symbol for _, symbol in ranked[i : i + step])
        levels.append(chosen * (3 // step))
        i += step
    return plans[0][0], levels


def _sample(symbols: bytes) -> bytes:
    lines = -(-len(symbols) // LINE)
    step = max(1, lines // SAMPLE_LINES)
    return b"".join(symbols[LINE * i : LINE * (i + 1)] for i in range(0, lines, step))


def encode_field(symbols: bytes) -> bytes:
    """The levels of a field, and its remainder."""
    out, depth = bytearray(), 0
    while not symbols or symbols.strip(symbols[:1]):
        _, levels = _plan(_ranked(_sample(symbols)), LEVEL_BITS)
        if not levels or depth == LEVELS_MAX:
            return bytes(out) + bytes([AS_IT_IS]) + symbols
        for chosen in levels[: LEVELS_MAX - depth]:
            digits = [chosen.index(symbol) if symbol in chosen else 3 for symbol in symbols]
            out += bytes([LEVEL, *chosen])
            for bit in range(1 if chosen[0] == chosen[1] else 2):
                plane = sum((digit >> bit & 1) << i for i, digit in enumerate(digits))
                out += plane.to_bytes(-(-len(digits) // 8), "little")
            symbols = bytes(symbol for symbol, digit in zip(symbols, digits, strict=True) if digit == 3)
            depth += 1
    return bytes(out) + bytes([ONE_SYMBOL, symbols[0]])


def numbers_in(block: bytes, width: int, lead: int) -> list[int]:
    """The whole numbers of a block."""
    end = len(block) - (len(block) - lead) % width
    return [int.from_bytes(block[i : i + width], "little") for i in range(lead, end, width)]


def look(block: bytes) -> tuple[str, int]:
    """Guesses the element type and the lead that compress best. The type is "" for other data."""
    all_bits = LOOK_PLACES * LOOK_NUMBERS * 32
    least, best = all_bits - all_bits // 20, ("", 0)
    for name, (width, bits) in ELEMENTS.items():
        for lead in range(width if len(block) >= LOOK_BYTES_MIN else 0):
            numbers = numbers_in(block, width, lead)
            step = len(numbers) // LOOK_PLACES
            seen = [
                _fields(numbers[place * step + i], width, bits)
                for place in range(LOOK_PLACES)
                for i in range(LOOK_NUMBERS)
            ]
            needed, _ = _plan(_ranked(fields[0] for fields in seen), LEVEL_BITS_LOOK)
            for i in range(1, len(bits)):
                needed += len(seen) * bits[i] * any(fields[i] != seen[0][i] for fields in seen)
            if needed * 4 // width < least:
                least, best = needed * 4 // width, (name, lead)
    return best


def encode_block(block: bytes, element: str, lead: int) -> bytes | None:
    """A block without a base; None if it does not compress."""
    if not element or len(block) < lead + ELEMENTS[element][0]:
        return None
    width, bits = ELEMENTS[element]
    numbers = [_fields(number, width, bits) for number in numbers_in(block, width, lead)]
    end = lead + len(numbers) * width
    out = bytes([NAMES.index(element) | lead << 4]) + block[:lead] + block[end:]
    for i in range(len(bits)):
        out += encode_field(bytes(fields[i] for fields in numbers))
    return out if len(out) <= len(block) else None


def _in_order(number: int, width: int) -> int:
    """Maps a number to its rank in numeric order. The function is its own inverse."""
    below = (1 << 8 * width - 1) - 1
    return number ^ below if number > below else number


def _steps(old: int, new: int, width: int) -> int:
    """The difference of two ranks, zigzag encoded: 0, -1, 1, -2, 2 become 0, 1, 2, 3, 4."""
    all_bits = (1 << 8 * width) - 1
    up = _in_order(new, width) - _in_order(old, width) & all_bits
    return 2 * (all_bits - up) + 1 if up >> 8 * width - 1 else 2 * up


def encode_steps(olds: Sequence[int], news: Sequence[int], element: str) -> bytes:
    """Encodes the steps from each number of the base, with one field per exponent of the base."""
    width, bits = ELEMENTS[element]
    classes: dict[int, bytearray] = {}
    many = bytearray()
    for old, new in zip(olds, news, strict=True):
        steps = _steps(old, new, width)
        classes.setdefault(_fields(old, width, bits)[0], bytearray()).append(min(steps, MANY_STEPS))
        if steps >= MANY_STEPS:
            many += steps.to_bytes(width, "little")
    return b"".join(encode_field(bytes(classes[exponent])) for exponent in sorted(classes)) + many


def encode(buffer: Buffer, element: str, lead: int) -> bytes:
    """Encodes all blocks. With element "", it detects the type from the data."""
    data = bytes(memoryview(buffer).cast("B"))
    out, before, kind = bytearray(), 0, (element, lead)
    for at in range(0, len(data), BLOCK_BYTES):
        block = data[at : at + BLOCK_BYTES]
        encoded = encode_block(block, *kind)
        if not element and (encoded is None or len(encoded) > before + BLOCK_BYTES // 32):
            kind = look(block)
            encoded = encode_block(block, *kind)
        before = len(encoded or b"")
        out += encoded or b"\0" + block
    return bytes(out)


def as_large(base: Buffer, size: int) -> bytes:
    """The bytes of a base. Raises ValueError unless it has this size."""
    known = bytes(memoryview(base).cast("B"))
    if len(known) != size:
        raise ValueError(f"base must be {size} bytes, not {len(known)}")
    return known


class Reader:
    """A position in an encoding."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.at = 0

    def take(self, size: int) -> bytes:
        """The next bytes. Raises ValueError past the end."""
        if size > len(self.data) - self.at:
            raise ValueError("invalid encoded weights")
        self.at += size
        return self.data[self.at - size : self.at]


def decode_field(source: Reader, count: int) -> bytes:
    """The symbols of a field."""
    levels: list[tuple[bytes, list[int]]] = []
    while (kind := source.take(1)[0]) == LEVEL:
        if len(levels) == LEVELS_MAX:
            raise ValueError("invalid encoded weights")
        chosen = source.take(3)
        planes = [int.from_bytes(source.take(-(-count // 8)), "little")]
        planes.append(
            planes[0] if chosen[0] == chosen[1] else int.from_bytes(source.take(-(-count // 8)), "little")
        )
        digits = [planes[0] >> i & 1 | (planes[1] >> i & 1) << 1 for i in range(count)]
        levels.append((chosen, digits))
        count = digits.count(3)
    if kind not in (AS_IT_IS, ONE_SYMBOL):
        raise ValueError("invalid encoded weights")
    symbols = source.take(count) if kind == AS_IT_IS else source.take(1) * count
    for chosen, digits in reversed(levels):
        deeper = iter(symbols)
        symbols = bytes(next(deeper) if digit == 3 else chosen[digit] for digit in digits)
    return symbols


def decode_steps(source: Reader, base: bytes, element: str) -> bytes:
    """The numbers that result from the steps of `encode_steps`."""
    width, bits = ELEMENTS[element]
    numbers = numbers_in(base, width, 0)
    exponents = [_fields(number, width, bits)[0] for number in numbers]
    fields = {each: iter(decode_field(source, exponents.count(each))) for each in sorted(set(exponents))}
    out = bytearray()
    for number, exponent in zip(numbers, exponents, strict=True):
        steps = next(fields[exponent])
        if steps == MANY_STEPS:
            steps = int.from_bytes(source.take(width), "little")
        up = ~(steps >> 1) if steps & 1 else steps >> 1
        new = _in_order(_in_order(number, width) + up & (1 << 8 * width) - 1, width)
        out += new.to_bytes(width, "little")
    return bytes(out)


def _decode_fields(source: Reader, count: int, element: str) -> bytes:
    width, bits = ELEMENTS[element]
    planes = [decode_field(source, count) for _ in bits]
    return b"".join(_number(fields, bits).to_bytes(width, "little") for fields in zip(*planes, strict=True))


def decode(
    encoded: Buffer,
    out: Buffer,
    base: Buffer | None,
    decode_form: Callable[[Reader, bytes, str], bytes],
) -> None:
    """Decodes into `out`. Raises ValueError for invalid input.

    Args:
        decode_form: as `decode_steps`, for a block that states its form.
    """
    target = memoryview(out).cast("B")
    known = None if base is None else as_large(base, len(target))
    source = Reader(bytes(memoryview(encoded).cast("B")))
    for at in range(0, len(target), BLOCK_BYTES):
        size = min(BLOCK_BYTES, len(target) - at)
        head = source.take(1)[0]
        if not head:
            target[at : at + size] = source.take(size)
            continue
        kind, lead, mode = head & 15, head >> 4 & 3, head & HAS_FORM
        if kind >= len(NAMES) or mode not in (0, AGAINST_BASE, HAS_FORM) or not (kind or mode == HAS_FORM):
            raise ValueError("invalid encoded weights")
        width = width_of(NAMES[kind])
        if lead >= min(width, size):
            raise ValueError("invalid encoded weights")
        count, tail = divmod(size - lead, width)
        around = source.take(lead + tail)
        if not mode:
            numbers = _decode_fields(source, count, NAMES[kind])
        elif known is not None:
            decode_numbers = decode_form if mode == HAS_FORM else decode_steps
            numbers = decode_numbers(source, known[at + lead : at + size - tail], NAMES[kind])
        else:
            raise ValueError("these encoded weights need their base")
        target[at : at + size] = around[:lead] + numbers + around[lead:]
    if source.at != len(source.data):
        raise ValueError("extra bytes after the encoded weights")
