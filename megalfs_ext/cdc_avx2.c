/* FastCDC v2020 with AVX2: four adjacent strips, one in each 64-bit lane.
 *
 * The scalar kernels need two loads and a branch for each byte. This kernel loads the input eight bytes at a
 * time and branches once for 32 bytes. It reads the Gear table with ordinary loads, since gathers are slow. It
 * only skips spans that have no cut; cdc_find_strips locates the cut.  */
#include "kernels.h"

#if MEGALFS_X86
#include <immintrin.h>

#define TARGET __attribute__((target("avx2")))

/* Each strip first reads the 48 bytes before it (2 % more work). A strip has an odd number of cache lines, so
 * that the four use different cache sets.  */
enum { STEP = 8, STRIP = 33 * 64, SPAN = 4 * STRIP };

bool cdc_avx2_can_run(void)
{
    return __builtin_cpu_supports("avx2");
}

/* Looks up the two low bytes of two words. Registers a to d give their second byte (ah to dh) without a shift.
 * Unless each word has its register by name, gcc 12 moves the words around, which costs most of the gain.  */
#define LOOK_UP(gears, REGISTER_X, word_x, REGISTER_Y, word_y) \
    do { \
        size_t index; \
        __asm__ volatile("movzbl %b[x], %k[i]; vmovq (%[gear], %[i], 8), %[first];" \
                         "movzbl %h[x], %k[i]; vmovq (%[gear], %[i], 8), %[second];" \
                         "movzbl %b[y], %k[i]; vmovhps (%[gear], %[i], 8), %[first], %[first];" \
                         "movzbl %h[y], %k[i]; vmovhps (%[gear], %[i], 8), %[second], %[second]" \
                         : [first] "=x"((gears)[0]), [second] "=x"((gears)[1]), [i] "=&S"(index), \
                           [x] "+" REGISTER_X(word_x), [y] "+" REGISTER_Y(word_y) \
                         : [gear] "r"(CDC_GEAR)); \
        word_x >>= 16; \
        word_y >>= 16; \
    } while (0)

/* The Gear values of the next STEP bytes of all four strips.  */
TARGET static inline void load_gears(__m256i gears[STEP], const uint8_t *bytes)
{
    uint64_t words[4];
    for (int i = 0; i < 4; i++) {
        memcpy(&words[i], bytes + i * STRIP, sizeof words[i]);
    }
#pragma GCC unroll 4
    for (int i = 0; i < STEP; i += 2) {
        __m128i low[2], high[2];
        LOOK_UP(low, "a", words[0], "b", words[1]);
        LOOK_UP(high, "c", words[2], "d", words[3]);
        gears[i] = _mm256_set_m128i(high[0], low[0]);
        gears[i + 1] = _mm256_set_m128i(high[1], low[1]);
        __asm__ volatile("" : "+x"(gears[i]), "+x"(gears[i + 1])); /* keeps this order, which needs few registers */
    }
}

/* Whether SPAN bytes may contain a cut. The CDC_WINDOW bytes before them must belong to the same hash.  */
TARGET static bool may_have_cut(const uint8_t *span, uint64_t mask)
{
    const __m256i masks = _mm256_set1_epi64x((long long)mask);
    __m256i hash = _mm256_setzero_si256();
    for (ptrdiff_t at = -CDC_WINDOW; at < STRIP; at += STEP) {
        _mm_prefetch((const char *)((uintptr_t)span + (uintptr_t)(SPAN + 4 * at)), _MM_HINT_T0);
        __m256i gears[STEP];
        load_gears(gears, span + at);
        /* AVX2 has a 64-bit minimum only for doubles. Masked hashes are denormals, which sort like integers. If the
         * thread treats denormals as zero, every span seems to have a cut: that is slower, and still correct.  */
        __m256d least = _mm256_castsi256_pd(masks);
#pragma GCC unroll 8
        for (int i = 0; i < STEP; i++) {
            hash = _mm256_add_epi64(_mm256_add_epi64(hash, hash), gears[i]);
            least = _mm256_min_pd(least, _mm256_castsi256_pd(_mm256_and_si256(hash, masks)));
        }
        __m256d hits = _mm256_cmp_pd(least, _mm256_setzero_pd(), _CMP_EQ_OQ);
        if (__builtin_expect(_mm256_movemask_pd(hits), 0)) {
            __asm__ volatile(""); /* keeps the second test out of the loop */
            if (at >= 0) {
                return true;
            }
        }
    }
    return false;
}

static size_t find(const uint8_t *bytes, size_t origin, size_t from, size_t to, uint64_t mask)
{
    if (to - from >= CDC_WINDOW + SPAN) {
        size_t cut = cdc_find_strips(bytes, origin, from, from + CDC_WINDOW, mask);
        from += CDC_WINDOW;
        if (cut < from) {
            return cut;
        }
        while (to - from >= SPAN && !may_have_cut(bytes + from, mask)) {
            from += SPAN;
        }
    }
    return cdc_find_strips(bytes, origin, from, to, mask);
}

size_t cdc_cut_avx2(const cdc_params *params, const uint8_t *bytes, size_t size)
{
    if (size <= params->min) {
        return size;
    }
    cdc_plan plan = cdc_plan_chunk(params, size);
    size_t at = find(bytes, plan.from, plan.from, plan.center, params->mask_s);
    if (at < plan.center) {
        return at;
    }
    at = find(bytes, plan.from, plan.center, plan.to, params->mask_l);
    return at < plan.to ? at : plan.end;
}
#endif
