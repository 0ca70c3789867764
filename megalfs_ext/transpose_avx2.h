/* Loads a block from each of eight inputs into the lanes of AVX2. The including file defines TARGET.  */
#include <immintrin.h>
#include <stddef.h>
#include <stdint.h>

/* Transposes 4 x 4 words within each half of four vectors.  */
TARGET static inline void transpose_halves(__m256i to[4], const __m256i x[4])
{
    __m256i low_01 = _mm256_unpacklo_epi32(x[0], x[1]), high_01 = _mm256_unpackhi_epi32(x[0], x[1]);
    __m256i low_23 = _mm256_unpacklo_epi32(x[2], x[3]), high_23 = _mm256_unpackhi_epi32(x[2], x[3]);
    to[0] = _mm256_unpacklo_epi64(low_01, low_23);
    to[1] = _mm256_unpackhi_epi64(low_01, low_23);
    to[2] = _mm256_unpacklo_epi64(high_01, high_23);
    to[3] = _mm256_unpackhi_epi64(high_01, high_23);
}

/* Loads one block of each input, so that m[w] holds word w of all eight.  */
TARGET static inline void load_eight(__m256i m[16], const uint8_t *const in[8], size_t at)
{
#pragma GCC unroll 4
    for (int word = 0; word < 16; word += 4, at += 16) {
        __m256i rows[4];
        for (int i = 0; i < 4; i++) {
            rows[i] = _mm256_set_m128i(_mm_loadu_si128((const __m128i *)(in[i + 4] + at)),
                                       _mm_loadu_si128((const __m128i *)(in[i] + at)));
        }
        transpose_halves(m + word, rows);
    }
}
