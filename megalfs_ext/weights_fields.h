/* Splits numbers into fields, in plain loops. The compiler vectorizes them for the including file's instruction
 * set.
 *
 * An 8-bit exponent of a weight has two or three bits of entropy, while sign and mantissa are noise. So the first
 * field is the exponent, and the second is the sign with the top of the mantissa. At most two more fields hold
 * the rest of the mantissa. One field of all numbers forms a plane of bytes.  */
#ifndef MEGALFS_WEIGHTS_FIELDS_H
#define MEGALFS_WEIGHTS_FIELDS_H

#include "kernels.h"

#define INLINE static inline __attribute__((always_inline))

typedef struct {
    unsigned bits, exponent, widths[WEIGHTS_FIELDS_MAX];
} weights_format;

static const weights_format WEIGHTS_FORMATS[WEIGHTS_ELEMENTS] = {
    [WEIGHTS_BF16] = {16, 8, {8, 8}},      [WEIGHTS_F16] = {16, 5, {5, 1, 2, 8}},
    [WEIGHTS_F32] = {32, 8, {8, 8, 8, 8}}, [WEIGHTS_F8_E4M3] = {8, 4, {4, 2, 2}},
    [WEIGHTS_F8_E5M2] = {8, 5, {5, 1, 2}},
};

/* Numbers may be unaligned.  */
typedef uint16_t any_u16 __attribute__((aligned(1), may_alias));
typedef uint32_t any_u32 __attribute__((aligned(1), may_alias));
#if __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__
#define LITTLE16(word) (word)
#define LITTLE32(word) (word)
#else
#define LITTLE16(word) __builtin_bswap16(word)
#define LITTLE32(word) __builtin_bswap32(word)
#endif

INLINE uint32_t number_load(const uint8_t *numbers, size_t i, unsigned bits)
{
    return bits == 8    ? numbers[i]
           : bits == 16 ? LITTLE16(((const any_u16 *)numbers)[i])
                        : LITTLE32(((const any_u32 *)numbers)[i]);
}

INLINE void number_store(uint8_t *numbers, size_t i, unsigned bits, uint32_t number)
{
    if (bits == 8) {
        numbers[i] = (uint8_t)number;
    } else if (bits == 16) {
        ((any_u16 *)numbers)[i] = LITTLE16((uint16_t)number);
    } else {
        ((any_u32 *)numbers)[i] = LITTLE32(number);
    }
}

/* The position of the lowest bit of field `i` in a number. The sign is the top bit of field 1.  */
INLINE unsigned field_shift(weights_format format, unsigned i)
{
    unsigned shift = format.bits;
    for (unsigned k = 0; k <= i; k++) {
        shift -= format.widths[k];
    }
    return i ? shift : shift - 1;
}

INLINE uint8_t field_of(uint32_t number, weights_format format, unsigned i)
{
    unsigned width = format.widths[i], shift = field_shift(format, i);
    if (i == 1) {
        uint32_t sign = number >> (format.bits - 1), mantissa = number >> shift & ((1u << (width - 1)) - 1);
        return (uint8_t)(sign << (width - 1) | mantissa);
    }
    return (uint8_t)(number >> shift & ((1u << width) - 1));
}

INLINE void split_as(weights_format format, const uint8_t *numbers, size_t count,
                     uint8_t *const planes[WEIGHTS_FIELDS_MAX])
{
    uint8_t *restrict p0 = planes[0], *restrict p1 = planes[1], *restrict p2 = planes[2],
                      *restrict p3 = planes[3];
    for (size_t i = 0; i < count; i++) {
        uint32_t number = number_load(numbers, i, format.bits);
        p0[i] = field_of(number, format, 0);
        p1[i] = field_of(number, format, 1);
        if (format.widths[2]) {
            p2[i] = field_of(number, format, 2);
        }
        if (format.widths[3]) {
            p3[i] = field_of(number, format, 3);
        }
    }
}

INLINE void join_as(weights_format format, const uint8_t *const planes[WEIGHTS_FIELDS_MAX], size_t count,
                    uint8_t *restrict numbers)
{
    const uint8_t *p0 = planes[0], *p1 = planes[1], *p2 = planes[2], *p3 = planes[3];
    const unsigned sign = format.widths[1] - 1;
    for (size_t i = 0; i < count; i++) {
        uint32_t number = (uint32_t)p0[i] << field_shift(format, 0);
        number |= (uint32_t)(p1[i] & (1u << sign)) << (format.bits - 1 - sign);
        number |= (uint32_t)(p1[i] & ((1u << sign) - 1)) << field_shift(format, 1);
        if (format.widths[2]) {
            number |= (uint32_t)p2[i] << field_shift(format, 2);
        }
        if (format.widths[3]) {
            number |= p3[i];
        }
        number_store(numbers, i, format.bits, number);
    }
}

/* Instantiates one loop per format, so that the field widths are compile-time constants.  */
#define FOR_EACH_ELEMENT(element, call)                  \
    switch (element) {                                   \
    case WEIGHTS_BF16: call(WEIGHTS_BF16); break;        \
    case WEIGHTS_F16: call(WEIGHTS_F16); break;          \
    case WEIGHTS_F32: call(WEIGHTS_F32); break;          \
    case WEIGHTS_F8_E4M3: call(WEIGHTS_F8_E4M3); break;  \
    case WEIGHTS_F8_E5M2: call(WEIGHTS_F8_E5M2); break;  \
    default: break;                                      \
    }

INLINE void fields_split(weights_element element, const uint8_t *numbers, size_t count,
                         uint8_t *const planes[WEIGHTS_FIELDS_MAX])
{
#define SPLIT(each) split_as(WEIGHTS_FORMATS[each], numbers, count, planes)
    FOR_EACH_ELEMENT(element, SPLIT)
#undef SPLIT
}

INLINE void fields_join(weights_element element, const uint8_t *const planes[WEIGHTS_FIELDS_MAX], size_t count,
                        uint8_t *numbers)
{
#define JOIN(each) join_as(WEIGHTS_FORMATS[each], planes, count, numbers)
    FOR_EACH_ELEMENT(element, JOIN)
#undef JOIN
}

INLINE size_t count_both(const uint8_t *low, const uint8_t *high, size_t groups)
{
    size_t count = 0;
    for (size_t i = 0; i < groups; i++) {
        count += (size_t)__builtin_popcountll(load_le64(low + 8 * i) & load_le64(high + 8 * i));
    }
    return count;
}
#endif
