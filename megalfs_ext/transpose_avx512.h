/* Transposes sixteen inputs into vectors that hold one word of each input. Every 16-lane kernel starts with this.
 *
 * The including file defines TARGET, which must allow AVX-512F.  */
#include <immintrin.h>
#include <stddef.h>
#include <stdint.h>

/* Transposes 4 x 4 words within each 128 bits of four vectors.  */
TARGET static inline void transpose_four(__m512i x[4])
{
    __m512i a = _mm512_unpacklo_epi32(x[0], x[1]), b = _mm512_unpackhi_epi32(x[0], x[1]);
    __m512i c = _mm512_unpacklo_epi32(x[2], x[3]), d = _mm512_unpackhi_epi32(x[2], x[3]);
    x[0] = _mm512_unpacklo_epi64(a, c);
    x[1] = _mm512_unpackhi_epi64(a, c);
    x[2] = _mm512_unpacklo_epi64(b, d);
    x[3] = _mm512_unpackhi_epi64(b, d);
}

#define FOUR_WORDS(p) _mm_loadu_si128((const __m128i *)(p))

/* Sets m[w] to word w of every input's block at `at`. Masked broadcast loads combine four inputs. That moves half
 * of the transpose from the shuffle ports to the load ports.  */
TARGET static inline void load_block(__m512i m[16], const uint8_t *const in[16], size_t at)
{
    for (size_t part = 0; part < 4; part++) {
        for (size_t i = 0; i < 4; i++) {
            size_t place = at + 16 * part;
            __m512i x = _mm512_castsi128_si512(FOUR_WORDS(in[i] + place));
            x = _mm512_mask_broadcast_i32x4(x, 0x00f0, FOUR_WORDS(in[i + 4] + place));
            x = _mm512_mask_broadcast_i32x4(x, 0x0f00, FOUR_WORDS(in[i + 8] + place));
            m[4 * part + i] = _mm512_mask_broadcast_i32x4(x, 0xf000, FOUR_WORDS(in[i + 12] + place));
        }
        transpose_four(m + 4 * part);
    }
}
