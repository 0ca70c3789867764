/* Distances between the numbers of two versions, in plain loops. The compiler vectorizes them for the including
 * file's instruction set. Only the bit stream is serial, so the loops work on batches around it.  */
#ifndef MEGALFS_WEIGHTS_DISTANCES_H
#define MEGALFS_WEIGHTS_DISTANCES_H

#include "weights_fields.h"

enum { DISTANCES_BATCH = 256 };

/* Writes bits, the lowest first. It stores up to 8 bytes past `at`.  */
typedef struct {
    uint8_t *at;
    uint64_t pending;
    unsigned count;
} bit_writer;

/* `count` is at most 56, and `bits` has no higher bit.  */
INLINE void put_bits(bit_writer *to, uint64_t bits, unsigned count)
{
    to->pending |= bits << to->count;
    to->count += count;
    store_le64(to->at, to->pending);
    to->at += to->count >> 3;
    to->pending >>= to->count & 56;
    to->count &= 7;
}

INLINE uint8_t *end_of_bits(const bit_writer *to)
{
    return to->at + (to->count != 0);
}

/* The number of bits up to the highest set one. A conversion to float finds it, since AVX2 cannot count zeros.
 * Clearing the second highest bit keeps the conversion from rounding up.  */
INLINE uint32_t length_of(uint32_t value)
{
    uint32_t half = value >> 1, word;
    float rounded = (float)(int32_t)(half & ~(half >> 1));
    memcpy(&word, &rounded, sizeof word);
    uint32_t is_long = 0u - (half != 0);
    return (((word >> 23) - 125) & is_long) | (value & ~is_long);
}

INLINE uint32_t rank_of(weights_ruler ruler, uint32_t number)
{
    return number ^ (ruler.magnitude & (0u - (number >> ruler.sign)));
}

/* The difference of two ranks without the kept bits, zigzag encoded.  */
INLINE uint32_t distance_between(weights_ruler ruler, uint32_t old, uint32_t new)
{
    uint32_t up = (rank_of(ruler, new >> ruler.kept) - rank_of(ruler, old >> ruler.kept)) & ruler.all;
    return (up << 1 ^ (0u - (up >> ruler.sign))) & ruler.all;
}

INLINE uint32_t moved_by(weights_ruler ruler, uint32_t old, uint32_t distance)
{
    uint32_t up = distance >> 1 ^ (0u - (distance & 1)), high = old >> ruler.kept;
    return old ^ (high ^ rank_of(ruler, (rank_of(ruler, high) + up) & ruler.all)) << ruler.kept;
}

INLINE uint32_t exponent_of(weights_ruler ruler, uint32_t number)
{
    return number >> ruler.exponent_shift & ruler.exponent_mask;
}

INLINE uint8_t *pack_as(unsigned bits, weights_ruler ruler, const uint8_t *restrict old,
                        const uint8_t *restrict new, size_t count, uint8_t *restrict symbols, uint8_t *out)
{
    bit_writer to = {out, 0, 0};
    for (size_t at = 0; at < count; at += DISTANCES_BATCH) {
        size_t batch = count - at < DISTANCES_BATCH ? count - at : DISTANCES_BATCH;
        uint32_t lows[DISTANCES_BATCH + 1], widths[DISTANCES_BATCH + 1];
        for (size_t i = 0; i < batch; i++) {
            uint32_t from = number_load(old, at + i, bits);
            uint32_t distance = distance_between(ruler, from, number_load(new, at + i, bits));
            uint32_t length = length_of(distance), is_moved = length != 0;
            symbols[at + i] = (uint8_t)((1 + ((length + exponent_of(ruler, from)) & 127)) & (0u - is_moved));
            widths[i] = length - is_moved;
            lows[i] = distance ^ is_moved << widths[i];
        }
        lows[batch] = widths[batch] = 0;
        for (size_t i = 0; i < batch; i += bits == 32 ? 1 : 2) {
            if (bits == 32) {
                put_bits(&to, lows[i], widths[i]);
            } else { /* pairs halve the chain of dependent instructions */
                put_bits(&to, lows[i] | lows[i + 1] << widths[i], widths[i] + widths[i + 1]);
            }
        }
    }
    return end_of_bits(&to);
}

INLINE const uint8_t *unpack_as(unsigned bits, weights_ruler ruler, const uint8_t *restrict old,
                                const uint8_t *restrict symbols, size_t count, slice stream,
                                uint8_t *restrict new)
{
    size_t position = 0;
    for (size_t at = 0; at < count; at += DISTANCES_BATCH) {
        size_t batch = count - at < DISTANCES_BATCH ? count - at : DISTANCES_BATCH;
        uint32_t lengths[DISTANCES_BATCH], lows[DISTANCES_BATCH], widths[DISTANCES_BATCH], total = 0, longest = 0;
        for (size_t i = 0; i < batch; i++) {
            uint32_t symbol = symbols[at + i], exponent = exponent_of(ruler, number_load(old, at + i, bits));
            lengths[i] = (symbol - 1 - exponent) & 127 & (0u - (symbol != 0));
            widths[i] = lengths[i] - (lengths[i] != 0);
            total += widths[i];
            longest = lengths[i] > longest ? lengths[i] : longest;
        }
        if (longest > bits || (position + total + 7) / 8 > stream.size) {
            return NULL;
        }
        uint8_t padded[4 * DISTANCES_BATCH + 16];
        size_t bit = position % 8, size = (bit + total + 7) / 8;
        memcpy(padded, stream.bytes + position / 8, size);
        memset(padded + size, 0, 8);
        for (size_t i = 0; i < batch; bit += widths[i++]) {
            lows[i] = (uint32_t)(load_le64(padded + bit / 8) >> bit % 8);
        }
        for (size_t i = 0; i < batch; i++) {
            uint32_t top = (uint32_t)(lengths[i] != 0) << widths[i];
            uint32_t distance = top | (lows[i] & ((1u << widths[i]) - 1));
            number_store(new, at + i, bits, moved_by(ruler, number_load(old, at + i, bits), distance));
        }
        position += total;
    }
    return stream.bytes + (position + 7) / 8;
}

INLINE uint8_t *distances_pack(weights_ruler ruler, const uint8_t *old, const uint8_t *new, size_t count,
                               uint8_t *symbols, uint8_t *out)
{
    return ruler.bits == 8    ? pack_as(8, ruler, old, new, count, symbols, out)
           : ruler.bits == 16 ? pack_as(16, ruler, old, new, count, symbols, out)
                              : pack_as(32, ruler, old, new, count, symbols, out);
}

INLINE const uint8_t *distances_unpack(weights_ruler ruler, const uint8_t *old, const uint8_t *symbols,
                                       size_t count, slice stream, uint8_t *new)
{
    return ruler.bits == 8    ? unpack_as(8, ruler, old, symbols, count, stream, new)
           : ruler.bits == 16 ? unpack_as(16, ruler, old, symbols, count, stream, new)
                              : unpack_as(32, ruler, old, symbols, count, stream, new);
}

/* Turns a mask of differing bytes into a mask of differing numbers, each at the bit of its first byte.  */
INLINE uint64_t numbers_among(uint64_t bytes, size_t width)
{
    uint64_t pairs = bytes | bytes >> 1;
    return width == 1 ? bytes : width == 2 ? pairs & 0x5555555555555555 : (pairs | pairs >> 2) & 0x1111111111111111;
}
#endif
