/* Digits of weights with AVX-512. A mask register holds a plane of digits, and VBMI2 packs and expands bytes by
 * that mask.  */
#include "weights_distances.h"

#if MEGALFS_X86
#include <immintrin.h>

#define TARGET __attribute__((target("avx512f,avx512bw,avx512vl,avx512vbmi2,popcnt")))

bool weights_vbmi2_can_run(void)
{
    return __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512bw") &&
           __builtin_cpu_supports("avx512vl") && __builtin_cpu_supports("avx512vbmi2") &&
           __builtin_cpu_supports("popcnt");
}

TARGET void weights_split_vbmi2(weights_element element, const uint8_t *numbers, size_t count,
                                uint8_t *const planes[WEIGHTS_FIELDS_MAX])
{
    fields_split(element, numbers, count, planes);
}

TARGET void weights_join_vbmi2(weights_element element, const uint8_t *const planes[WEIGHTS_FIELDS_MAX],
                               size_t count, uint8_t *numbers)
{
    fields_join(element, planes, count, numbers);
}

TARGET size_t weights_count_vbmi2(const uint8_t *low, const uint8_t *high, size_t groups)
{
    return count_both(low, high, groups);
}

TARGET size_t weights_deepen_vbmi2(const uint8_t *symbols, size_t groups, const uint8_t digits[3], uint8_t *low,
                                   uint8_t *high, uint8_t *deeper)
{
    const __m512i symbol_0 = _mm512_set1_epi8((char)digits[0]), symbol_1 = _mm512_set1_epi8((char)digits[1]);
    const __m512i symbol_2 = _mm512_set1_epi8((char)digits[2]);
    uint8_t *next = deeper;
    for (size_t i = 0; i < groups; i++) {
        __m512i x = _mm512_loadu_si512(symbols + i * WEIGHTS_GROUP);
        __mmask64 is_not_0 = _mm512_cmpneq_epi8_mask(x, symbol_0);
        __mmask64 is_1 = _mm512_mask_cmpeq_epi8_mask(is_not_0, x, symbol_1);
        __mmask64 is_2 = _mm512_mask_cmpeq_epi8_mask(is_not_0, x, symbol_2);
        __mmask64 is_deeper = is_not_0 & ~(is_1 | is_2);
        store_le64(low + 8 * i, is_1 | is_deeper);
        store_le64(high + 8 * i, is_2 | is_deeper);
        /* Packs into a register: the form that packs into memory takes a hundred cycles on Zen 4.  */
        _mm512_storeu_si512(next, _mm512_maskz_compress_epi8(is_deeper, x));
        next += __builtin_popcountll(is_deeper);
    }
    return (size_t)(next - deeper);
}

TARGET size_t weights_raise_vbmi2(const uint8_t *low, const uint8_t *high, size_t groups, const uint8_t digits[3],
                                  const uint8_t *deeper, uint8_t *symbols)
{
    const __m512i symbol_0 = _mm512_set1_epi8((char)digits[0]), symbol_1 = _mm512_set1_epi8((char)digits[1]);
    const __m512i symbol_2 = _mm512_set1_epi8((char)digits[2]);
    const uint8_t *next = deeper;
    for (size_t i = 0; i < groups; i++) {
        __mmask64 bits_low = load_le64(low + 8 * i), bits_high = load_le64(high + 8 * i);
        __mmask64 is_deeper = bits_low & bits_high;
        __m512i x = _mm512_mask_mov_epi8(symbol_0, bits_low, symbol_1);
        x = _mm512_mask_mov_epi8(x, bits_high, symbol_2);
        x = _mm512_mask_expand_epi8(x, is_deeper, _mm512_loadu_si512(next));
        _mm512_storeu_si512(symbols + i * WEIGHTS_GROUP, x);
        next += __builtin_popcountll(is_deeper);
    }
    return (size_t)(next - deeper);
}

TARGET size_t weights_differ_vbmi2(const uint8_t *old, const uint8_t *new, size_t groups, size_t width,
                                   uint8_t *masks)
{
    size_t count = 0;
    for (size_t at = 0; at < groups * WEIGHTS_GROUP; at += WEIGHTS_GROUP) {
        __m512i x = _mm512_loadu_si512(old + at), y = _mm512_loadu_si512(new + at);
        uint64_t mask = numbers_among(_mm512_cmpneq_epi8_mask(x, y), width);
        store_le64(masks + at / 8, mask);
        count += (size_t)__builtin_popcountll(mask);
    }
    return count;
}

TARGET uint8_t *weights_pack_vbmi2(weights_ruler ruler, const uint8_t *old, const uint8_t *new, size_t count,
                                   uint8_t *symbols, uint8_t *stream)
{
    return distances_pack(ruler, old, new, count, symbols, stream);
}

TARGET const uint8_t *weights_unpack_vbmi2(weights_ruler ruler, const uint8_t *old, const uint8_t *symbols,
                                           size_t count, slice stream, uint8_t *new)
{
    return distances_unpack(ruler, old, symbols, count, stream, new);
}
#endif
