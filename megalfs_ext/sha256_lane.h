/* SHA-256 lanes and the loop that runs them. The schedulers for chunks and for segments share both.
 *
 * A lane has a state and a run of whole blocks. At the end of the run, `next` sets the next run or ends the lane.  */
#ifndef MEGALFS_SHA256_LANE_H
#define MEGALFS_SHA256_LANE_H

#include "kernels.h"

typedef struct lane lane;
struct lane {
    uint32_t state[8];
    const uint8_t *blocks;
    size_t count;
    bool (*next)(lane *self); /* false: nothing left */
    void *owner;
    size_t index;   /* the current job, as the owner numbers it */
    slice rest;     /* the message's bytes after the current run */
    uint64_t total; /* size of the message, for its padding */
    bool is_padded;
    uint8_t block[2 * SHA256_BLOCK];
};

/* The number of lanes for `jobs` messages or segments. It is 2 unless the sixteen-lane kernel is faster.  */
size_t sha256_lanes_for(const sha256_kernel *kernel, size_t jobs);
/* Runs up to SHA256_LANES lanes until none of them has a next run.  */
void sha256_run_lanes(const sha256_kernel *kernel, lane *const *lanes, size_t count);
/* Sets the final run, with the padding, of a message of `total` bytes that ends with `rest` (FIPS 180-4, 5.1.1).  */
void sha256_message_pad(lane *self);

#endif
