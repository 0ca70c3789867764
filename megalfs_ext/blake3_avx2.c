/* BLAKE3 with AVX2: eight leaves or parents at a time.
 *
 * AVX2 has no rotate instruction. A byte shuffle rotates by 16 and 8 bits; 12 and 7 bits take two shifts.
 *
 * The state alone fills all 16 registers. With intrinsics, gcc 12 reorders the rounds and spills many values,
 * which costs a third of the speed. Therefore each operation is a volatile asm statement: the order is fixed, and
 * message words and shuffle patterns are memory operands.  */
#include "kernels.h"

#if MEGALFS_X86
#include <immintrin.h>

#define TARGET __attribute__((target("avx2")))

bool blake3_avx2_can_run(void)
{
    return __builtin_cpu_supports("avx2");
}

static const _Alignas(32) uint8_t BYTE_ORDERS[2][32] = {
    {2, 3, 0, 1, 6, 7, 4, 5, 10, 11, 8, 9, 14, 15, 12, 13, 2, 3, 0, 1, 6, 7, 4, 5, 10, 11, 8, 9, 14, 15, 12, 13},
    {1, 2, 3, 0, 5, 6, 7, 4, 9, 10, 11, 8, 13, 14, 15, 12, 1, 2, 3, 0, 5, 6, 7, 4, 9, 10, 11, 8, 13, 14, 15, 12},
};

/* x = x INSTRUCTION y, with y in a register ("x") or in memory ("m").  */
#define APPLY(INSTRUCTION, x, WHERE, y) __asm__ volatile(INSTRUCTION " %1, %0, %0" : "+x"(x) : WHERE(y))
#define ROTATE(x, bits) \
    do { \
        __m256i right; \
        __asm__ volatile("vpsrld %2, %0, %1; vpslld %3, %0, %0; vpor %1, %0, %0" \
                         : "+x"(x), "=&x"(right) \
                         : "i"(bits), "i"(32 - bits)); \
    } while (0)

/* The state words of column or diagonal g.  */
#define A g
#define B (4 + (g + is_diagonal) % 4)
#define C (8 + (g + 2 * is_diagonal) % 4)
#define D (12 + (g + 3 * is_diagonal) % 4)
#define EACH_OF_FOUR _Pragma("GCC unroll 4") for (int g = 0; g < 4; g++)

/* This state word stays in memory between its uses, which frees a register for ROTATE.  */
enum { SPILLED = 8 };

TARGET static inline __attribute__((always_inline)) void seven_rounds(__m256i v[16], const __m256i m[16])
{
    __m256i spilled = v[SPILLED];
    /* A round has four steps: both halves of the mixing function on the columns, then on the diagonals.  */
#pragma GCC unroll 28
    for (int step = 0; step < 28; step++) {
        const int half = step % 2, is_diagonal = step / 2 % 2;
        EACH_OF_FOUR APPLY("vpaddd", v[A], "m", m[BLAKE3_SCHEDULE[step / 4][8 * is_diagonal + 2 * g + half]]);
        EACH_OF_FOUR APPLY("vpaddd", v[A], "x", v[B]);
        EACH_OF_FOUR APPLY("vpxor", v[D], "x", v[A]);
        EACH_OF_FOUR APPLY("vpshufb", v[D], "m", BYTE_ORDERS[half]);
        EACH_OF_FOUR {
            if (C == SPILLED) {
                __asm__ volatile("vpaddd %1, %2, %0; vmovdqu %0, %1" : "=x"(v[C]), "+m"(spilled) : "x"(v[D]));
            } else {
                APPLY("vpaddd", v[C], "x", v[D]);
            }
        }
        EACH_OF_FOUR APPLY("vpxor", v[B], "x", v[C]);
        EACH_OF_FOUR {
            if (half) {
                ROTATE(v[B], 7);
            } else {
                ROTATE(v[B], 12);
            }
        }
    }
    v[SPILLED] = spilled;
}

#define SEVEN_ROUNDS(v, m) seven_rounds(v, m);
#include "blake3_eight.h"

TARGET void blake3_batch_avx2(const blake3_batch *batch)
{
    for (size_t first = 0; first < batch->count; first += 8) {
        batch_eight(batch, first);
    }
}
#endif
