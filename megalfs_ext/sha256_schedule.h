/* The message schedule of SHA-256 for eight blocks at once. The including file defines TARGET, with AVX2 or more.  */
#include "kernels.h"
#include "transpose_avx2.h"

enum { LANES = 8 };
typedef uint32_t words __attribute__((vector_size(4 * LANES)));

/* Works on one word and on eight.  */
#define ROR(x, by) ((x) >> (by) | (x) << (32 - (by)))

/* The inputs of all rounds for the eight blocks at in[lane] + at.  */
TARGET static void schedule(words wk[64], const uint8_t *const in[LANES], size_t at)
{
    const __m256i big_endian = _mm256_broadcastsi128_si256(_mm_set_epi64x(0x0c0d0e0f08090a0b, 0x0405060700010203));
    __m256i loaded[16];
    words w[64];
    load_eight(loaded, in, at);
    for (int t = 0; t < 16; t++) {
        w[t] = (words)_mm256_shuffle_epi8(loaded[t], big_endian);
        wk[t] = w[t] + SHA256_K[t];
    }
    for (int t = 16; t < 64; t++) {
        words early = w[t - 15], late = w[t - 2];
        w[t] = w[t - 16] + w[t - 7] + (ROR(early, 7) ^ ROR(early, 18) ^ early >> 3) +
               (ROR(late, 17) ^ ROR(late, 19) ^ late >> 10);
        wk[t] = w[t] + SHA256_K[t];
    }
}
