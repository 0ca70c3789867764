/* FastCDC v2020 for any CPU: scans two adjacent strips in one loop.
 *
 * The latency of shift and add limits one Gear chain to about a byte per cycle, and leaves most of the core idle.
 * The hash depends only on the last 48 bytes, so a second strip can start anywhere by reading those again. A hit
 * in either strip ends the loop, and a plain scan of both strips then finds the earliest cut.
 *
 * The loop has a branch for each byte. Intel's cores from Skylake to Comet Lake do not cache a decoded branch that
 * touches a 32-byte boundary, so setup.py asks the assembler to avoid those in this file.  */
#include "kernels.h"

/* Starting the second strip reads 2 % of the bytes twice. Each chunk scans at most two strips again. A hash is shifted
 * once for each GROUP of bytes, since one instruction can shift by up to three bits and add.  */
enum { GROUP = 3, STEP = 8 * GROUP, STRIP = 44 * STEP };

/* Keeps a value in its own register. The compiler would derive it from others, with more or longer instructions.  */
#define IN_REGISTER(value) __asm__("" : "+r"(value))

static size_t find_plain(const uint8_t *bytes, size_t at, size_t to, uint64_t hash, uint64_t mask)
{
    for (; at < to; at++) {
        hash = (hash << 1) + CDC_GEAR[bytes[at]];
        if (!(hash & mask)) {
            return at;
        }
    }
    return to;
}

size_t cdc_find_strips(const uint8_t *bytes, size_t origin, size_t from, size_t to, uint64_t mask)
{
    const uint64_t *gears[GROUP];
    for (int shift = 0; shift < GROUP; shift++) {
        gears[shift] = cdc_shifted_gear[shift];
        IN_REGISTER(gears[shift]);
    }
    const uint8_t *p = bytes + from;
    uint64_t a = cdc_hash(bytes, origin, from);
    for (; bytes + to - p >= 2 * STRIP; p += STRIP) {
        const uint8_t *second = p + STRIP;
        uint64_t b = cdc_hash(second - CDC_WINDOW, 0, CDC_WINDOW);
        for (; p < second; p += STEP) {
            IN_REGISTER(p);
            __builtin_prefetch((const void *)((uintptr_t)p + 2 * STRIP));
            __builtin_prefetch((const void *)((uintptr_t)p + 3 * STRIP));
#pragma GCC unroll 24
            for (int i = 0; i < STEP; i++) {
                int ahead = i % GROUP ? 0 : GROUP, shift = GROUP - 1 - i % GROUP;
                a = (a << ahead) + gears[shift][p[i]];
                if (__builtin_expect(!(a & mask << shift), 0)) {
                    goto found;
                }
                b = (b << ahead) + gears[shift][p[i + STRIP]];
                if (__builtin_expect(!(b & mask << shift), 0)) {
                    goto found;
                }
            }
        }
        a = b;
    }
found:
    from = (size_t)(p - bytes); /* no cut lies before p */
    return find_plain(bytes, from, to, cdc_hash(bytes, origin, from), mask);
}

size_t cdc_cut_strips(const cdc_params *params, const uint8_t *bytes, size_t size)
{
    if (size <= params->min) {
        return size;
    }
    cdc_plan plan = cdc_plan_chunk(params, size);
    size_t at = cdc_find_strips(bytes, plan.from, plan.from, plan.center, params->mask_s);
    if (at < plan.center) {
        return at;
    }
    at = cdc_find_strips(bytes, plan.from, plan.center, plan.to, params->mask_l);
    return at < plan.to ? at : plan.end;
}
