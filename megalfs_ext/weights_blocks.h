/* The parts of weights_blocks.c that the blocks of weights_differences.c are built from.  */
#ifndef MEGALFS_WEIGHTS_BLOCKS_H
#define MEGALFS_WEIGHTS_BLOCKS_H

#include "weights_fields.h"

enum { AGAINST_BASE = 0x80, HAS_FORM = 0xc0 }; /* in a block's first byte */

typedef struct {
    uint8_t *planes[WEIGHTS_FIELDS_MAX], *deeper[2];
    uint8_t *old, *new, *trial, *masks; /* only for blocks with a form */
    uint8_t *memory;
} scratch;

/* Allocates buffers for one block of an input of `size` bytes. Kernels may access one group past each buffer.  */
bool scratch_open(scratch *room, size_t size);

typedef struct {
    const uint8_t *at, *end;
} reader;

/* The next `size` bytes, or NULL.  */
static inline const uint8_t *take(reader *from, size_t size)
{
    if (size > (size_t)(from->end - from->at)) {
        return NULL;
    }
    const uint8_t *bytes = from->at;
    from->at += size;
    return bytes;
}

typedef struct {
    weights_element element;
    size_t lead; /* bytes before the first whole number */
} alignment;

static inline size_t width_of(weights_element element)
{
    return element == WEIGHTS_PLAIN ? 1 : WEIGHTS_FORMATS[element].bits / 8;
}

static inline size_t groups_of(size_t count)
{
    return (count + WEIGHTS_GROUP - 1) / WEIGHTS_GROUP;
}

/* Guesses the element type and the lead that compress best.  */
alignment look(slice bytes);
/* Writes a block's first byte, and the bytes before and after its whole numbers. Returns the end of the output.  */
uint8_t *begin_block(slice block, alignment as, uint8_t kind, uint8_t *out);
/* Encodes a block without a base. Returns the number of bytes written, or 0 if the block does not compress.  */
size_t encode_block(const weights_kernel *kernel, slice block, alignment as, uint8_t *out, scratch *room);

/* The encoders below return the end of the output, or NULL if it would pass `end`.  */
uint8_t *encode_field(const weights_kernel *kernel, const uint8_t *symbols, size_t count, uint8_t *out,
                      const uint8_t *end, scratch *room);
/* Returns a pointer to the `count` symbols of a field, in `plane` or in the encoding itself. NULL means invalid
 * input.  */
const uint8_t *decode_field(const weights_kernel *kernel, reader *from, size_t count, uint8_t *plane,
                            scratch *room);
uint8_t *encode_steps(const weights_kernel *kernel, const uint8_t *old, const uint8_t *new,
                      weights_element element, size_t count, uint8_t *out, const uint8_t *end, scratch *room);
bool decode_steps(const weights_kernel *kernel, reader *from, const uint8_t *base, weights_element element,
                  size_t count, uint8_t *numbers, scratch *room);

/* Decodes the numbers of a block whose first byte has HAS_FORM (weights_differences.c).  */
bool decode_form(const weights_kernel *kernel, reader *from, const uint8_t *base, weights_element element,
                 size_t count, uint8_t *numbers, scratch *room);
#endif
