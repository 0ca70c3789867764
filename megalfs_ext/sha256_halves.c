/* One or two SHA-256 chains with AVX-512 but without the SHA extensions, as on Skylake and Cascade Lake servers.
 *
 * A round computes two new words (FIPS 180-4, 6.2.2). Written as sequences, they have the same shape:
 *
 *     e[t+1] = Sigma1(e[t]) +  Ch(e[t], e[t-1], e[t-2]) + e[t-3] + a[t-3] + wk[t]
 *     a[t+1] = Sigma0(a[t]) + Maj(a[t], a[t-1], a[t-2]) - a[t-3] + e[t+1]
 *
 * So one vector x[t] holds e[t] in its low half and a[t-2] in its high half, and each instruction works on both.
 * With this delay of two rounds, each half finds the other's word in x[t-1]. A round takes 13 instructions
 * instead of 24 in scalar code. Each half has room for a second chain.  */
#include "kernels.h"

#if MEGALFS_X86
#define TARGET __attribute__((target("avx2,avx512f,avx512vl")))
#include "sha256_schedule.h"

enum { A_HALF = 0xc, XOR3 = 0x96, SECOND_CHOOSES = 0xe2 };
enum { KEPT = 6 }; /* a state is x[-3] to x[2]; only some halves of these count */

/* Keeps the additions in source order, which has the shortest path from one round to the next.  */
#define PIN(x) __asm__("" : "+v"(x))

/* Computes x[1] from x[0] to x[-3]. The high half of `wk` is zero.  */
TARGET static inline __m128i next_round(const __m128i *x, __m128i wk)
{
    __m128i sum = _mm_add_epi32(_mm_sign_epi32(x[-3], _mm_setr_epi32(1, 1, -1, -1)), wk);
    PIN(sum);
    sum = _mm_add_epi32(sum, _mm_shuffle_epi32(x[-1], 0x4e));
    PIN(sum);
    __m128i sigma = _mm_ternarylogic_epi32(_mm_rorv_epi32(x[0], _mm_setr_epi32(6, 6, 2, 2)),
                                           _mm_rorv_epi32(x[0], _mm_setr_epi32(11, 11, 13, 13)),
                                           _mm_rorv_epi32(x[0], _mm_setr_epi32(25, 25, 22, 22)), XOR3);
    /* Maj(a, b, c) is Ch(a, b | c, b & c).  */
    __m128i if_set = _mm_mask_or_epi32(x[-1], A_HALF, x[-1], x[-2]);
    __m128i if_clear = _mm_mask_and_epi32(x[-2], A_HALF, x[-1], x[-2]);
    sum = _mm_add_epi32(sum, _mm_ternarylogic_epi32(if_set, x[0], if_clear, SECOND_CHOOSES));
    PIN(sum);
    return _mm_add_epi32(sum, sigma);
}

/* Shifts a new vector into the last four.  */
#define SHIFT(x, new) x[4] = (new), x[0] = x[1], x[1] = x[2], x[2] = x[3], x[3] = x[4]

/* Runs one block of each chain. The words of round t begin at wk[t * LANES].  */
TARGET static inline __attribute__((always_inline)) void compress(__m128i state[KEPT], const uint32_t *wk,
                                                                  size_t chains)
{
#define WK(t) \
    (chains == 1 ? _mm_cvtsi32_si128((int)wk[(t) * LANES]) : _mm_loadl_epi64((const __m128i *)(wk + (t) * LANES)))
    __m128i x[5] = {state[0], state[1], state[2], state[3]};
    for (int t = 0; t < 2; t++) { /* a[-1] and a[0] are given */
        SHIFT(x, _mm_blend_epi32(next_round(x + 3, WK(t)), state[4 + t], A_HALF));
    }
    /* All rounds unrolled would not fit the cache of decoded instructions, if another thread shares the core.  */
#pragma GCC unroll 1
    for (int t = 2; t < 62; t += 4) {
#pragma GCC unroll 4
        for (int i = 0; i < 4; i++) {
            SHIFT(x, next_round(x + 3, WK(t + i)));
        }
    }
    state[0] = _mm_add_epi32(state[0], x[2]);
    state[1] = _mm_add_epi32(state[1], x[3]);
#pragma GCC unroll 4
    for (int t = 62; t < 66; t++) { /* e[65] and e[66] are not used */
        SHIFT(x, next_round(x + 3, WK(t % 64)));
        state[t - 60] = _mm_add_epi32(state[t - 60], x[3]);
    }
}

/* Runs `chains` chains over `count` blocks each.  */
TARGET static inline __attribute__((always_inline)) void run(size_t chains, uint32_t *const states[],
                                                             const uint8_t *const blocks[], size_t count)
{
    uint32_t halves[KEPT][4] = {{0}};
    for (size_t chain = 0; chain < chains; chain++) {
        for (int i = 0; i < 4; i++) {
            halves[3 - i][chain] = states[chain][4 + i];
            halves[5 - i][2 + chain] = states[chain][i];
        }
    }
    __m128i state[KEPT];
    memcpy(state, halves, sizeof state);
    for (size_t done = 0; done < count; done += LANES / chains) {
        size_t taken = count - done < LANES / chains ? count - done : LANES / chains;
        const uint8_t *in[LANES];
        for (size_t lane = 0; lane < LANES; lane++) {
            size_t block = lane / chains;
            in[lane] = blocks[lane % chains] + (done + (block < taken ? block : 0)) * SHA256_BLOCK;
            _mm_prefetch((const char *)in[lane] + 2 * LANES * SHA256_BLOCK, _MM_HINT_T0);
        }
        words wk[64];
        schedule(wk, in, 0);
        for (size_t block = 0; block < taken; block++) {
            compress(state, (const uint32_t *)wk + block * chains, chains);
        }
    }
    memcpy(halves, state, sizeof state);
    for (size_t chain = 0; chain < chains; chain++) {
        for (int i = 0; i < 4; i++) {
            states[chain][4 + i] = halves[3 - i][chain];
            states[chain][i] = halves[5 - i][2 + chain];
        }
    }
}

TARGET void sha256_one_avx512(uint32_t state[8], const uint8_t *blocks, size_t count)
{
    run(1, &state, &blocks, count);
}

TARGET void sha256_two_avx512(uint32_t state_a[8], const uint8_t *blocks_a, uint32_t state_b[8],
                              const uint8_t *blocks_b, size_t count)
{
    run(2, (uint32_t *const[]){state_a, state_b}, (const uint8_t *const[]){blocks_a, blocks_b}, count);
}
#endif
