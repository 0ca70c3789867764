/* Digits of weights in plain C: eight symbols per step, without branches on the data.  */
#include "weights_distances.h"

void weights_split_portable(weights_element element, const uint8_t *numbers, size_t count,
                            uint8_t *const planes[WEIGHTS_FIELDS_MAX])
{
    fields_split(element, numbers, count, planes);
}

void weights_join_portable(weights_element element, const uint8_t *const planes[WEIGHTS_FIELDS_MAX],
                           size_t count, uint8_t *numbers)
{
    fields_join(element, planes, count, numbers);
}

size_t weights_count_portable(const uint8_t *low, const uint8_t *high, size_t groups)
{
    return count_both(low, high, groups);
}

/* bits_of packs eight bytes of 0 or 1 into eight bits. bytes_of expands bits to bytes of 0 or 0xff. Byte i
 * corresponds to bit i.  */
static inline uint64_t bits_of(uint64_t bytes)
{
    return bytes * 0x0102040810204080 >> 56;
}

static inline uint64_t bytes_of(uint64_t bits)
{
    uint64_t one_each = bits * 0x0101010101010101 & 0x8040201008040201;
    /* The addition sets the top bit of every nonzero byte. In the last byte, that bit is set already.  */
    return (((one_each + 0x7f7f7f7f7f7f7f7f) | one_each) >> 7 & 0x0101010101010101) * 255;
}

size_t weights_deepen_portable(const uint8_t *symbols, size_t groups, const uint8_t digits[3], uint8_t *low,
                               uint8_t *high, uint8_t *deeper)
{
    const uint8_t symbol_0 = digits[0], symbol_1 = digits[1], symbol_2 = digits[2];
    size_t count = 0;
    for (size_t at = 0; at < groups * WEIGHTS_GROUP; at += WEIGHTS_GROUP) {
        uint8_t is_low[WEIGHTS_GROUP], is_high[WEIGHTS_GROUP];
        for (size_t i = 0; i < WEIGHTS_GROUP; i++) { /* the compiler vectorizes this where it can */
            uint8_t symbol = symbols[at + i];
            is_low[i] = (symbol != symbol_0) & (symbol != symbol_2);
            is_high[i] = (symbol != symbol_0) & (symbol != symbol_1);
        }
        for (size_t i = 0; i < WEIGHTS_GROUP; i += 8) {
            uint64_t bits_low = bits_of(load_le64(is_low + i)), bits_high = bits_of(load_le64(is_high + i));
            low[(at + i) / 8] = (uint8_t)bits_low;
            high[(at + i) / 8] = (uint8_t)bits_high;
            uint64_t eight = load_le64(symbols + at + i), is_deeper = bits_low & bits_high;
            for (unsigned k = 0; k < 8; k++) {
                deeper[count] = (uint8_t)(eight >> 8 * k);
                count += is_deeper >> k & 1;
            }
        }
    }
    return count;
}

size_t weights_raise_portable(const uint8_t *low, const uint8_t *high, size_t groups, const uint8_t digits[3],
                              const uint8_t *deeper, uint8_t *symbols)
{
    const uint64_t each = 0x0101010101010101, symbol_0 = each * digits[0];
    const uint64_t flip_1 = symbol_0 ^ each * digits[1], flip_2 = symbol_0 ^ each * digits[2];
    size_t count = 0;
    for (size_t at = 0; at < groups * WEIGHTS_GROUP; at += 8) {
        uint64_t is_low = bytes_of(low[at / 8]), is_high = bytes_of(high[at / 8]), is_deeper = is_low & is_high;
        uint64_t eight = (symbol_0 ^ (is_low & flip_1) ^ (is_high & flip_2)) & ~is_deeper;
        for (unsigned i = 0; i < 64; i += 8) {
            uint64_t mask = is_deeper >> i & 255;
            eight |= (deeper[count] & mask) << i;
            count += mask & 1;
        }
        store_le64(symbols + at, eight);
    }
    return count;
}

size_t weights_differ_portable(const uint8_t *old, const uint8_t *new, size_t groups, size_t width,
                               uint8_t *masks)
{
    size_t count = 0;
    for (size_t at = 0; at < groups * WEIGHTS_GROUP; at += WEIGHTS_GROUP) {
        uint8_t is_other[WEIGHTS_GROUP];
        for (size_t i = 0; i < WEIGHTS_GROUP; i++) {
            is_other[i] = old[at + i] != new[at + i];
        }
        uint64_t mask = 0;
        for (size_t i = 0; i < WEIGHTS_GROUP; i += 8) {
            mask |= bits_of(load_le64(is_other + i)) << i;
        }
        mask = numbers_among(mask, width);
        store_le64(masks + at / 8, mask);
        count += (size_t)__builtin_popcountll(mask);
    }
    return count;
}

uint8_t *weights_pack_portable(weights_ruler ruler, const uint8_t *old, const uint8_t *new, size_t count,
                               uint8_t *symbols, uint8_t *stream)
{
    return distances_pack(ruler, old, new, count, symbols, stream);
}

const uint8_t *weights_unpack_portable(weights_ruler ruler, const uint8_t *old, const uint8_t *symbols,
                                       size_t count, slice stream, uint8_t *new)
{
    return distances_unpack(ruler, old, symbols, count, stream, new);
}
