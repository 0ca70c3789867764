/* Hashes one SHA-256 chain with SHA-NI, and sixteen others with AVX-512 in the execution slots that stay free.
 *
 * Each sha256rnds2 waits for the one before, so one chain leaves the vector ports mostly idle. The chain uses no
 * other SHA instruction: sha256msg1 and sha256msg2 are microcoded on Intel, and would stall the lanes too. Its message
 * schedule is computed like that of the lanes instead, for a group of sixteen consecutive blocks.
 *
 * One step runs a group of the chain and one block of each lane. Meanwhile it computes the schedule of the next group,
 * and loads the words of the group after that. The loops stay small enough for the cache of decoded instructions.
 *
 * sha256rnds2 has no VEX form. It costs hundreds of cycles while the upper half of any register from 0 to 15 is
 * in use (measured on Golden Cove). All wide values therefore live in registers 16 to 31, which have no such
 * penalty. Each is a variable bound to its register, and each wide instruction is an asm statement. That also
 * keeps both instruction streams in source order.  */
#include "kernels.h"

#if MEGALFS_X86
#include <immintrin.h>

#define TARGET __attribute__((target("sha,sse4.1,avx512f,avx512bw,avx512vl,avx512dq")))

typedef __m512i words; /* one word of each of sixteen blocks */
typedef struct {
    uint8_t bytes[8];
} two_words;

enum { GROUP_BYTES = SHA256_LANES * SHA256_BLOCK };

#define MOVE(to, x) __asm__ volatile("vmovdqa32 %1, %0" : "=v"(to) : "v"(x));
#define LOAD(to, place) __asm__ volatile("vmovdqa32 %1, %0" : "=v"(to) : "m"(place));
#define STORE(place, x) __asm__ volatile("vmovdqa32 %1, %0" : "=m"(place) : "v"(x));
#define ADD(x, y) __asm__ volatile("vpaddd %1, %0, %0" : "+v"(x) : "v"(y));
#define ADD_FROM(x, place) __asm__ volatile("vpaddd %1, %0, %0" : "+v"(x) : "m"(place));
#define ADD_EACH(x, word) __asm__ volatile("vpaddd %1%{1to16%}, %0, %0" : "+v"(x) : "m"(word));
#define ROR(to, x, n) __asm__ volatile("vprord %2, %1, %0" : "=v"(to) : "v"(x), "i"(n));
#define SHR(x, n) __asm__ volatile("vpsrld %1, %0, %0" : "+v"(x) : "i"(n));
#define LOGIC(x, y, z, table) \
    __asm__ volatile("vpternlogd %3, %2, %1, %0" : "+v"(x) : "v"(y), "v"(z), "i"(table));
#define UNPACK(which, to, x, y) __asm__ volatile("vpunpck" which " %2, %1, %0" : "=v"(to) : "v"(x), "v"(y));
#define XOR3 0x96
#define CHOICE 0xca
#define MAJORITY 0xe8

/* ---- message schedules: FIPS 180-4, 6.2.2, step 1 ---- */

#define SWAP_QUARTER 3, 2, 1, 0, 7, 6, 5, 4, 11, 10, 9, 8, 15, 14, 13, 12
static const union {
    uint8_t each[64];
    words all;
} SWAPPED_BYTES = {{SWAP_QUARTER, SWAP_QUARTER, SWAP_QUARTER, SWAP_QUARTER}};

/* The block that each element of a vector comes from. ADDENDS restores the sequence of the chain's blocks.  */
#define OF_LANES(element) lanes[element]
#define OF_CHAIN(element) (chain + SHA256_BLOCK * ((element) / 4 * 2 + ((element) & 2) * 4 + ((element) & 1)))

#define QUARTER(x, number, p) \
    __asm__ volatile("vinserti32x4 %2, %1, %0, %0" : "+v"(x) : "m"(*(const __m128i_u *)(p)), "i"(number));
#define FOUR_BLOCKS(x, OF, element, at) \
    __asm__ volatile("vmovdqu32 %1, %x0" : "=v"(x) : "m"(*(const __m128i_u *)(OF(element) + (at)))); \
    QUARTER(x, 1, OF((element) + 4) + (at)) QUARTER(x, 2, OF((element) + 8) + (at)) \
    QUARTER(x, 3, OF((element) + 12) + (at)) \
    __asm__ volatile("vpshufb %1, %0, %0" : "+v"(x) : "m"(SWAPPED_BYTES.all));
/* Transposes words t to t + 3 of the sixteen blocks at offset `at`.  */
#define FOUR_WORDS(w, t, OF, at) \
    FOUR_BLOCKS(x0, OF, 0, (at) + 4 * (t)) FOUR_BLOCKS(x1, OF, 1, (at) + 4 * (t)) \
    FOUR_BLOCKS(x2, OF, 2, (at) + 4 * (t)) FOUR_BLOCKS(x3, OF, 3, (at) + 4 * (t)) \
    UNPACK("ldq", x4, x0, x1) UNPACK("hdq", x5, x0, x1) UNPACK("ldq", x6, x2, x3) UNPACK("hdq", x7, x2, x3) \
    UNPACK("lqdq", x0, x4, x6) UNPACK("hqdq", x1, x4, x6) UNPACK("lqdq", x2, x5, x7) UNPACK("hqdq", x3, x5, x7) \
    STORE(w[t], x0) STORE(w[(t) + 1], x1) STORE(w[(t) + 2], x2) STORE(w[(t) + 3], x3)

#define ADD_SIGMA(word, turn, turn_more, shift) \
    LOAD(x1, word) ROR(x2, x1, turn) ROR(x3, x1, turn_more) SHR(x1, shift) LOGIC(x1, x2, x3, XOR3) ADD(x0, x1)
/* Computes word t + 16.  */
#define EXPAND(w, t) \
    LOAD(x0, w[t]) ADD_FROM(x0, w[(t) + 9]) ADD_SIGMA(w[(t) + 1], 7, 18, 3) ADD_SIGMA(w[(t) + 14], 17, 19, 10) \
    STORE(w[(t) + 16], x0)
/* Stores what sha256rnds2 adds in rounds t and t + 1: two words for each block of the group.  */
#define ADDENDS(to, t) \
    LOAD(x0, chain_words[t]) ADD_EACH(x0, SHA256_K[t]) \
    LOAD(x1, chain_words[(t) + 1]) ADD_EACH(x1, SHA256_K[(t) + 1]) \
    UNPACK("ldq", x2, x0, x1) UNPACK("hdq", x3, x0, x1) STORE(to[t], x2) STORE(to[(t) + 1], x3)

/* ---- rounds: step 3; the caller renames the eight variables ---- */

#define LANES_ROUND(a, b, c, d, e, f, g, h, t) \
    LOAD(x0, lane_words[t]) ADD_EACH(x0, SHA256_K[t]) ADD(h, x0) \
    MOVE(x4, e) LOGIC(x4, f, g, CHOICE) ADD(h, x4) \
    ROR(x1, e, 6) ROR(x2, e, 11) ROR(x3, e, 25) LOGIC(x1, x2, x3, XOR3) ADD(h, x1) \
    ADD(d, h) \
    MOVE(x4, a) LOGIC(x4, b, c, MAJORITY) ADD(h, x4) \
    ROR(x1, a, 2) ROR(x2, a, 13) ROR(x3, a, 22) LOGIC(x1, x2, x3, XOR3) ADD(h, x1)

#define TWO_ROUNDS(to, from, round) \
    __asm__ volatile("vmovq %2, %%xmm0; sha256rnds2 %1, %0" \
                     : "+x"(to) \
                     : "x"(from), "m"(block[(round) / 2 * SHA256_LANES]) \
                     : "xmm0");
#define CHAIN_ROUNDS(round) TWO_ROUNDS(cdgh, abef, round) TWO_ROUNDS(abef, cdgh, (round) + 2)

/* Sixteen rounds of the chain from `round` on, round t + i of the lanes, and some work on the schedules.  */
#define QUARTER_BLOCK(a, b, c, d, e, f, g, h, round, i, SCHEDULE) \
    CHAIN_ROUNDS(round) LANES_ROUND(a, b, c, d, e, f, g, h, t + (i)) CHAIN_ROUNDS((round) + 4) \
    CHAIN_ROUNDS((round) + 8) SCHEDULE(i) CHAIN_ROUNDS((round) + 12)
#define EXPANDING(i) EXPAND(lane_words, t + (i)) EXPAND(chain_words, t + (i))
/* The last sixteen rounds have no word to expand, and no longer need the first sixteen words.  */
#define LOADING(i) \
    if ((i) % 4 == 0) { \
        FOUR_WORDS(lane_words, t - 48 + (i), OF_LANES, lanes_at) \
    } else if ((i) % 4 == 2) { \
        FOUR_WORDS(chain_words, t - 48 + (i) - 2, OF_CHAIN, chain_at) \
    }

#define BLOCK(a, b, c, d, e, f, g, h, i, SCHEDULE) \
    { \
        __m128i abef_before = abef, cdgh_before = cdgh; \
        /* The hardware prefetcher cannot follow so many streams, and a miss in a lane also delays the chain.  */ \
        _mm_prefetch((const char *)lanes[(t + (i)) / 4] + lanes_at + 4 * SHA256_BLOCK, _MM_HINT_T0); \
        _mm_prefetch((const char *)chain + chain_at + GROUP_BYTES + (t + (i)) / 4 * SHA256_BLOCK, _MM_HINT_T0); \
        QUARTER_BLOCK(a, b, c, d, e, f, g, h, 0, i, SCHEDULE) \
        QUARTER_BLOCK(h, a, b, c, d, e, f, g, 16, (i) + 1, SCHEDULE) \
        ADDENDS(coming, t + (i)) \
        QUARTER_BLOCK(g, h, a, b, c, d, e, f, 32, (i) + 2, SCHEDULE) \
        QUARTER_BLOCK(f, g, h, a, b, c, d, e, 48, (i) + 3, SCHEDULE) \
        ADDENDS(coming, t + (i) + 2) \
        abef = _mm_add_epi32(abef, abef_before); \
        cdgh = _mm_add_epi32(cdgh, cdgh_before); \
        block++; \
    }
#define TWO_BLOCKS(SCHEDULE) BLOCK(a, b, c, d, e, f, g, h, 0, SCHEDULE) BLOCK(e, f, g, h, a, b, c, d, 4, SCHEDULE)

#define WORDS(name, number) register words name __asm__("zmm" #number);
#define EACH_STATE(DO) DO(0, a) DO(1, b) DO(2, c) DO(3, d) DO(4, e) DO(5, f) DO(6, g) DO(7, h)
#define LOAD_STATE(i, x) LOAD(x, reached.all[i])
#define ADD_STATE(i, x) ADD_FROM(x, reached.all[i]) STORE(reached.all[i], x)
#define LOOP _Pragma("GCC unroll 1") for

TARGET void sha256_beside_avx512(uint32_t state[8], const uint8_t *chain, uint32_t *const states[SHA256_LANES],
                                 const uint8_t *const lanes[SHA256_LANES], size_t count)
{
    WORDS(a, 16) WORDS(b, 17) WORDS(c, 18) WORDS(d, 19) WORDS(e, 20) WORDS(f, 21) WORDS(g, 22) WORDS(h, 23)
    WORDS(x0, 24) WORDS(x1, 25) WORDS(x2, 26) WORDS(x3, 27) WORDS(x4, 28) WORDS(x5, 29) WORDS(x6, 30) WORDS(x7, 31)
    words lane_words[64], chain_words[64], addends[2][64];
    union {
        uint32_t each[8][SHA256_LANES];
        words all[8];
    } reached;
    for (int i = 0; i < 8; i++) {
        for (int lane = 0; lane < SHA256_LANES; lane++) {
            reached.each[i][lane] = states[lane][i];
        }
    }
    __m128i low = _mm_loadu_si128((const __m128i *)state), high = _mm_loadu_si128((const __m128i *)(state + 4));
    __m128i badc = _mm_shuffle_epi32(low, 0xb1), hgfe = _mm_shuffle_epi32(high, 0x1b);
    __m128i abef = _mm_alignr_epi8(badc, hgfe, 8), cdgh = _mm_blend_epi16(hgfe, badc, 0xf0);
    __asm__ volatile("vzeroupper" ::: "memory"); /* the copy above may have used zmm0 to zmm15 */
    LOOP (size_t t = 0; t < 16; t += 4) {
        FOUR_WORDS(lane_words, t, OF_LANES, 0) FOUR_WORDS(chain_words, t, OF_CHAIN, 0)
    }
    LOOP (size_t t = 0; t < 48; t++) {
        EXPAND(chain_words, t)
    }
    LOOP (size_t t = 0; t < 64; t += 2) {
        ADDENDS(addends[0], t)
    }
    /* Nothing is loaded beyond the end: an earlier block takes the place, and its words are not used.  */
    LOOP (size_t t = 0; t < 16; t += 4) {
        FOUR_WORDS(chain_words, t, OF_CHAIN, count > 1 ? GROUP_BYTES : 0)
    }
    EACH_STATE(LOAD_STATE)
    for (size_t step = 0; step < count; step++) {
        size_t lanes_at = SHA256_BLOCK * (step + 1 < count ? step + 1 : step);
        size_t chain_at = GROUP_BYTES * (step + 2 < count ? step + 2 : step);
        const two_words *block = (const two_words *)addends[step % 2];
        words *coming = addends[(step + 1) % 2];
        LOOP (size_t t = 0; t < 48; t += 8) {
            TWO_BLOCKS(EXPANDING)
        }
        LOOP (size_t t = 48; t < 64; t += 8) {
            TWO_BLOCKS(LOADING)
        }
        EACH_STATE(ADD_STATE)
    }
    for (int i = 0; i < 8; i++) {
        for (int lane = 0; lane < SHA256_LANES; lane++) {
            states[lane][i] = reached.each[i][lane];
        }
    }
    __m128i feba = _mm_shuffle_epi32(abef, 0x1b), dchg = _mm_shuffle_epi32(cdgh, 0xb1);
    _mm_storeu_si128((__m128i *)state, _mm_blend_epi16(feba, dchg, 0xf0));
    _mm_storeu_si128((__m128i *)(state + 4), _mm_alignr_epi8(dchg, feba, 8));
}
#endif
