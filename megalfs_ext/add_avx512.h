/* Adds sixteen words in the order of the source.
 *
 * A compiler may regroup a sum, so that the operand which is ready last passes through every addition. Each vector
 * instruction takes two cycles on Zen 5, so such chains limit the hash kernels there.
 *
 * The including file defines TARGET, which must allow AVX-512F.  */
#include <immintrin.h>

TARGET static inline __m512i add_in_order(__m512i x, __m512i y)
{
    __m512i sum = _mm512_add_epi32(x, y);
    __asm__("" : "+v"(sum));
    return sum;
}
