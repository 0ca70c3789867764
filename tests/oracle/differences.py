"""The format and the reference implementation of blocks that state their form. The kernels match it bit for bit.

Such a block is a difference to a base. It begins like the blocks of `weights.py`, with 0xC0 added to its
first byte. Element type 0 means bytes, for integer types and unknown data. After the bytes around the whole numbers
come one byte for the form, and then:

0. SPARSE, for a training step. The count of changed numbers (u16), and nothing more if that is 0. Else three bytes:
   `kept`, the order of the gaps, and the order of the distances. Then a bit stream with two codes for each changed
   number: how many unchanged numbers precede it, and its distance minus 1.
1. SMALL, if only small floats moved. One byte: the highest exponent of the base with a change. Then the steps of
   `weights.py` for the numbers up to that exponent, which are at most half of all.
2. LENGTHS, for a fine-tune. One byte: `kept`, plus 0x80 if exponents are used. Then a field with a symbol for each
   number: 0 for no change, else 1 + (the distance's bit length + the base's exponent) mod 128. The exponent makes equal
   changes of large and small numbers one symbol. Then a bit stream with each distance below its highest set bit.
3. NIBBLES, for 4-bit weights; only with type 0. Two fields: the differences of the low and the high nibbles, mod 16.

A distance leaves out the low `kept` bits, which stay as in the base. It is the difference of the two ranks, wrapped to
the remaining bits and zigzag encoded. The rank of a byte is its value. A negative float's rank has all bits but the
sign flipped.

A bit stream starts at the lowest bit of a byte, has the low bits of each value first, and ends at a byte. The code of
order k for a value v has z zeros, a one, and k + m more bits r, where m = max(z - 2, 0) and k + m <= 32. Then
v = ((min(z, 2) + 2**m - 1) << k) + r. It is a Rice code whose tail grows like an Elias gamma code.

This module also defines how the encoder chooses a form; a decoder accepts any choice.
"""

from collections import Counter
from collections.abc import Buffer, Iterable, Sequence
from typing import Final

from oracle.weights import (
    AGAINST_BASE,
    BLOCK_BYTES,
    ELEMENTS,
    HAS_FORM,
    MANY_STEPS,
    NAMES,
    Reader,
    as_large,
    decode_field,
    decode_steps,
    encode_block,
    encode_field,
    encode_steps,
    look,
    numbers_in,
    width_of,
)

SPARSE, SMALL, LENGTHS, NIBBLES = range(4)
BY_EXPONENT: Final = 0x80
UNARY_MAX: Final = 2
SAMPLE_NUMBERS, SAMPLE_EXPONENTS = 512, 128
SHORT_BYTES: Final = 24


def _check(is_valid: bool) -> None:
    if not is_valid:
        raise ValueError("invalid encoded weights")


class _Ruler:
    """Measures distances between the numbers of one element type."""

    def __init__(self, element: str, kept: int = 0) -> None:
        self.bits, self.kept = 8 * width_of(element), kept
        _check(kept < self.bits)
        self.all = (1 << self.bits - kept) - 1
        self._magnitude = self.all >> 1 if element else 0
        self._exponent_bits = ELEMENTS[element][1][0] if element else 0

    def _rank(self, number: int) -> int:
        return number ^ self._magnitude if number > self.all >> 1 else number

    def distance(self, old: int, new: int) -> int:
        up = self._rank(new >> self.kept) - self._rank(old >> self.kept) & self.all
        return 2 * (self.all - up) + 1 if up > self.all >> 1 else 2 * up

    def moved(self, old: int, distance: int) -> int:
        up = ~(distance >> 1) if distance & 1 else distance >> 1
        return self._rank(self._rank(old >> self.kept) + up & self.all) << self.kept | old % (1 << self.kept)

    def exponent(self, number: int) -> int:
        return number >> self.bits - 1 - self._exponent_bits & (1 << self._exponent_bits) - 1

    def joined(self, numbers: Iterable[int]) -> bytes:
        return b"".join(number.to_bytes(self.bits // 8, "little") for number in numbers)


def _bits(value: int, count: int) -> str:
    """The low bits of a value as digits, the lowest first."""
    return f"{value:064b}"[::-1][:count]


def _stream(parts: Iterable[str]) -> bytes:
    digits = "".join(parts)
    return int(digits[::-1] or "0", 2).to_bytes(-(-len(digits) // 8), "little")


def _code(value: int, order: int) -> str:
    unary = min(value >> order, UNARY_MAX)
    more = ((value >> order) - unary + 1).bit_length() - 1
    return "0" * (unary + more) + "1" + _bits(value - (unary + (1 << more) - 1 << order), more + order)


class _BitReader:
    def __init__(self, source: Reader) -> None:
        self._source = source
        self._pending = self._count = 0

    def take(self, count: int) -> int:
        while self._count < count:
            self._pending |= self._source.take(1)[0] << self._count
            self._count += 8
        self._pending, value = divmod(self._pending, 1 << count)
        self._count -= count
        return value

    def code(self, order: int) -> int:
        zeros = 0
        while not self.take(1):
            zeros += 1
        more = max(zeros - UNARY_MAX, 0)
        _check(more + order <= 32)
        return (zeros - more + (1 << more) - 1 << order) + self.take(more + order)


def _order(values: Sequence[int]) -> int:
    return min((4 * sum(map(int.bit_length, values)) + len(values)) // (4 * len(values)), 31)


def _sample(numbers: Sequence[int], wanted: int) -> Sequence[int]:
    return numbers[:: len(numbers) // wanted | 1]


def _equal_pairs(symbols: Iterable[int]) -> int:
    return sum(count * (count - 1) // 2 for count in Counter(symbols).values())


class _Contest:
    """Writes the forms of one block that can win. `best` is the shortest."""

    def __init__(self, block: bytes, base: bytes, element: str, lead: int) -> None:
        width = width_of(element)
        self.best = b"\0" + block
        self._block, self._element, self._lead = block, element, lead
        self._olds, self._news = numbers_in(base, width, lead), numbers_in(block, width, lead)
        self._pairs = list(zip(self._olds, self._news, strict=True))
        self._changed = [i for i, (old, new) in enumerate(self._pairs) if old != new]
        flips = [old ^ new for old, new in self._pairs if old != new]
        self._ruler = _Ruler(element, min(((each & -each).bit_length() - 1 for each in flips), default=0))
        if len(block) > SHORT_BYTES:
            self._run()

    def _run(self) -> None:
        count, is_float = len(self._olds), bool(self._element)
        if is_sparse := len(self._changed) <= count // 3:
            self._offer(self._sparse())
            if is_float and len(self.best) > SHORT_BYTES:
                moved = {self._ruler.exponent(self._olds[i]) for i in self._changed}
                seen = [self._ruler.exponent(old) in moved for old in _sample(self._olds, SAMPLE_EXPONENTS)]
                if 2 * (sum(seen) * count // (8 * len(seen))) < 3 * len(self.best):
                    self._try_steps(max(moved))
            if len(self.best) <= count // 8 + SHORT_BYTES:
                return
        lengths_bytes, by_exponent, is_repetitive = self._survey()
        if is_float and not is_sparse and is_repetitive:
            self._try_steps(255)
        if is_float and len(self.best) > len(self._block) // 8:
            self.best = min(
                self.best, encode_block(self._block, self._element, self._lead) or self.best, key=len
            )
        if lengths_bytes < len(self.best) - len(self.best) // 32:
            self._offer(self._lengths(by_exponent=by_exponent))
        if not is_float:
            low = bytes(new - old & 15 for old, new in self._pairs)
            high = bytes((new >> 4) - (old >> 4) & 15 for old, new in self._pairs)
            self._offer(bytes([NIBBLES]) + encode_field(low) + encode_field(high))

    def _offer(self, body: bytes, mode: int = HAS_FORM) -> None:
        end = self._lead + len(self._olds) * width_of(self._element)
        head = bytes([NAMES.index(self._element) | self._lead << 4 | mode])
        self.best = min(self.best, head + self._block[: self._lead] + self._block[end:] + body, key=len)

    def _sparse(self) -> bytes:
        head = bytes([SPARSE]) + len(self._changed).to_bytes(2, "little")
        if not self._changed:
            return head
        gaps = [at - before - 1 for before, at in zip([-1, *self._changed], self._changed, strict=False)]
        distances = [self._ruler.distance(*self._pairs[i]) - 1 for i in self._changed]
        orders = _order(gaps), _order(distances)
        codes = (_code(a, orders[0]) + _code(b, orders[1]) for a, b in zip(gaps, distances, strict=True))
        return head + bytes([self._ruler.kept, *orders]) + _stream(codes)

    def _try_steps(self, top: int) -> None:
        small = [i for i, old in enumerate(self._olds) if self._ruler.exponent(old) <= top]
        if len(small) > len(self._olds) // 2:
            self._offer(encode_steps(self._olds, self._news, self._element), AGAINST_BASE)
        else:
            olds, news = [self._olds[i] for i in small], [self._news[i] for i in small]
            self._offer(bytes([SMALL, top]) + encode_steps(olds, news, self._element))

    def _survey(self) -> tuple[int, bool, bool]:
        """An optimistic size of LENGTHS, whether it should use exponents, and whether the steps are worth a try."""
        ruler, whole = self._ruler, _Ruler(self._element)
        pairs = list(
            zip(_sample(self._olds, SAMPLE_NUMBERS), _sample(self._news, SAMPLE_NUMBERS), strict=True)
        )
        moves = [
            (ruler.distance(old, new).bit_length(), ruler.exponent(old)) for old, new in pairs if old != new
        ]
        bits = sum(length - 1 for length, _ in moves) + 2 * len(pairs)
        by_exponent = _equal_pairs(sum(each) % 128 for each in moves) > _equal_pairs(
            each[0] for each in moves
        )
        steps = [(ruler.exponent(old) % 32, whole.distance(old, new)) for old, new in pairs]
        near = [each for each in steps if each[1] < MANY_STEPS]
        distinct = len(set(near)) + len(steps) - len(near)
        return bits * len(self._olds) // (8 * len(pairs)), by_exponent, 5 * distinct <= 2 * len(pairs)

    def _lengths(self, *, by_exponent: bool) -> bytes:
        distances = [self._ruler.distance(*pair) for pair in self._pairs]
        symbols = bytes(
            distance and 1 + (distance.bit_length() + by_exponent * self._ruler.exponent(old)) % 128
            for old, distance in zip(self._olds, distances, strict=True)
        )
        stream = _stream(_bits(distance, distance.bit_length() - 1) for distance in distances if distance)
        return bytes([LENGTHS, self._ruler.kept + by_exponent * BY_EXPONENT]) + encode_field(symbols) + stream


def encode(buffer: Buffer, base: Buffer) -> tuple[bytes, bool]:
    """Encodes all blocks. Also returns whether one of them needs the base."""
    data = bytes(memoryview(buffer).cast("B"))
    known = as_large(base, len(data))
    blocks, kind = [b""], ("", 0)
    for at in range(0, len(data), BLOCK_BYTES):
        block, old = data[at : at + BLOCK_BYTES], known[at : at + BLOCK_BYTES]
        kind = kind if kind[0] else look(block)
        best = _Contest(block, old, *kind).best
        if (
            len(best) > min(len(block), len(blocks[-1]) + BLOCK_BYTES // 32)
            and (other := look(block)) != kind
        ):
            kind, best = other, _Contest(block, old, *other).best
        blocks.append(best)
    return b"".join(blocks), any(each[0] >= AGAINST_BASE for each in blocks[1:])


def decode_form(source: Reader, base: bytes, element: str) -> bytes:
    """The whole numbers of a block, from its form on. Raises ValueError for invalid input."""
    form, olds = source.take(1)[0], numbers_in(base, width_of(element), 0)
    if form == NIBBLES and not element:
        fields = zip(olds, decode_field(source, len(olds)), decode_field(source, len(olds)), strict=True)
        return bytes(old + low & 15 | ((old >> 4) + high & 15) << 4 for old, low, high in fields)
    _check(form in (SPARSE, LENGTHS) or (form == SMALL and bool(element)))
    decode = {SPARSE: _decode_sparse, SMALL: _decode_small, LENGTHS: _decode_lengths}[form]
    decode(source, olds, element)
    return _Ruler(element).joined(olds)


def _decode_sparse(source: Reader, numbers: list[int], element: str) -> None:
    if changed := int.from_bytes(source.take(2), "little"):
        kept, of_gaps, of_distances = source.take(3)
        ruler, stream, at = _Ruler(element, kept), _BitReader(source), -1
        for _ in range(changed):
            at += 1 + stream.code(of_gaps)
            distance = 1 + stream.code(of_distances)
            _check(at < len(numbers) and distance <= ruler.all)
            numbers[at] = ruler.moved(numbers[at], distance)


def _decode_small(source: Reader, numbers: list[int], element: str) -> None:
    ruler, top = _Ruler(element), source.take(1)[0]
    small = [i for i, old in enumerate(numbers) if ruler.exponent(old) <= top]
    _check(len(small) <= len(numbers) // 2)
    moved = decode_steps(source, ruler.joined(numbers[i] for i in small), element)
    for i, number in zip(small, numbers_in(moved, width_of(element), 0), strict=True):
        numbers[i] = number


def _decode_lengths(source: Reader, numbers: list[int], element: str) -> None:
    by_exponent, kept = divmod(source.take(1)[0], BY_EXPONENT)
    ruler, stream = _Ruler(element, kept), _BitReader(source)
    for i, symbol in enumerate(decode_field(source, len(numbers))):
        if length := symbol and (symbol - 1 - by_exponent * ruler.exponent(numbers[i])) % 128:
            _check(length <= ruler.bits)
            numbers[i] = ruler.moved(numbers[i], 1 << length - 1 | stream.take(length - 1))
