/* SHA-256 for CPUs without the SHA extensions, such as Intel's from Haswell to Cascade Lake and Comet Lake.
 *
 * The message schedule does not depend on the state, so AVX2 computes it for eight blocks at once. For one chain
 * these are eight consecutive blocks, and the rounds run in scalar code with BMI's rorx and andn. For many chains
 * they are one block of each, and the rounds run in the lanes too (FIPS 180-4, 6.2.2).  */
#include "kernels.h"

#if MEGALFS_X86
#define TARGET __attribute__((target("avx2,bmi,bmi2")))
#include "sha256_schedule.h"

bool sha256_avx2_can_run(void)
{
    return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("bmi") && __builtin_cpu_supports("bmi2");
}

enum { AHEAD = 4 * SHA256_BLOCK };

#define SIGMA(x, i, j, k) (ROR(x, i) ^ ROR(x, j) ^ ROR(x, k))

/* Keeps the additions in source order, which has the shortest path from one round to the next.  */
#define PIN_WORD(x) __asm__("" : "+r"(x));
#define PIN_WORDS(x) __asm__("" : "+x"(x));

/* One round. `wk` is the message word plus the constant. The caller renames the eight variables, and provides
 * `bc`, which is b ^ c.  */
#define ROUND(PIN, a, b, c, d, e, f, g, h, wk) \
    h += wk; PIN(h) \
    h += e & f; PIN(h) \
    h += ~e & g; PIN(h) \
    h += SIGMA(e, 6, 11, 25); PIN(h) \
    d += h; \
    h += (bc & (a ^ b)) ^ b; PIN(h) \
    bc = a ^ b; \
    h += SIGMA(a, 2, 13, 22);

/* Runs the 64 rounds on `state`. WK(t) is the input of round t.  */
#define COMPRESS(PIN, state, WK) \
    { \
        __typeof__(state[0]) a = state[0], b = state[1], c = state[2], d = state[3]; \
        __typeof__(state[0]) e = state[4], f = state[5], g = state[6], h = state[7], bc = b ^ c; \
        for (int t = 0; t < 64; t += 8) { \
            ROUND(PIN, a, b, c, d, e, f, g, h, WK(t)) \
            ROUND(PIN, h, a, b, c, d, e, f, g, WK(t + 1)) \
            ROUND(PIN, g, h, a, b, c, d, e, f, WK(t + 2)) \
            ROUND(PIN, f, g, h, a, b, c, d, e, WK(t + 3)) \
            ROUND(PIN, e, f, g, h, a, b, c, d, WK(t + 4)) \
            ROUND(PIN, d, e, f, g, h, a, b, c, WK(t + 5)) \
            ROUND(PIN, c, d, e, f, g, h, a, b, WK(t + 6)) \
            ROUND(PIN, b, c, d, e, f, g, h, a, WK(t + 7)) \
        } \
        state[0] += a, state[1] += b, state[2] += c, state[3] += d; \
        state[4] += e, state[5] += f, state[6] += g, state[7] += h; \
    }

TARGET void sha256_one_avx2(uint32_t state[8], const uint8_t *blocks, size_t count)
{
    words wk[64];
    while (count) {
        size_t taken = count < LANES ? count : LANES;
        const uint8_t *in[LANES];
        for (size_t lane = 0; lane < LANES; lane++) {
            in[lane] = blocks + (lane < taken ? lane : 0) * SHA256_BLOCK;
        }
        schedule(wk, in, 0);
        for (size_t lane = 0; lane < taken; lane++) {
            _mm_prefetch((const char *)in[lane] + 2 * LANES * SHA256_BLOCK, _MM_HINT_T0);
#define OF_LANE(t) wk[t][lane]
            COMPRESS(PIN_WORD, state, OF_LANE)
        }
        blocks += taken * SHA256_BLOCK;
        count -= taken;
    }
}

void sha256_two_avx2(uint32_t state_a[8], const uint8_t *blocks_a, uint32_t state_b[8], const uint8_t *blocks_b,
                     size_t count)
{
    sha256_one_avx2(state_a, blocks_a, count);
    sha256_one_avx2(state_b, blocks_b, count);
}

TARGET static void run_eight(uint32_t *const states[LANES], const uint8_t *const blocks[LANES], size_t count)
{
    words state[8], wk[64];
    for (int i = 0; i < 8; i++) {
        for (int lane = 0; lane < LANES; lane++) {
            state[i][lane] = states[lane][i];
        }
    }
    for (size_t at = 0; at < count * SHA256_BLOCK; at += SHA256_BLOCK) {
        for (int lane = 0; lane < LANES; lane++) {
            _mm_prefetch((const char *)blocks[lane] + at + AHEAD, _MM_HINT_T0);
        }
        schedule(wk, blocks, at);
#define OF_ALL(t) wk[t]
        COMPRESS(PIN_WORDS, state, OF_ALL)
    }
    for (int i = 0; i < 8; i++) {
        for (int lane = 0; lane < LANES; lane++) {
            states[lane][i] = state[i][lane];
        }
    }
}

void sha256_sixteen_avx2(uint32_t *const states[16], const uint8_t *const blocks[16], size_t count)
{
    run_eight(states, blocks, count);
    run_eight(states + LANES, blocks + LANES, count);
}
#endif
