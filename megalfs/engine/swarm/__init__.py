"""The connections to peers, and the driver that performs what the scheduler decides.

A swarm is the nodes that exchange one file. Its driver reports events to the scheduler in `core/` and carries out
the decisions. The announcer tells trackers which files are here. Read `driver.py` first.

Experiments that gained nothing (bench/NOTES.md has the method). N is the number of receivers, and a bare
ratio is the share of the bound.

- Leechers choose what they request from the seeder: 0.80 to 0.92 instead of 0.98, since several request one piece.
- Whole chunks as pieces, or parts of 128 KiB: 0.935 instead of 0.95; up to 0.02 worse without spare CPU.
- 256 KiB unsent in each socket instead of 16: 0.887 instead of 0.90. Below 16 KiB, `sendfile` delays segments.
- Moving a request to an idle peer without recalling it: 6 % of the bytes arrive twice.
- Handshakes in a thread pool: 0.40 instead of 0.85 at N = 16.
- Fewer and later `have` messages: 0.94 instead of 0.96.
- A low-water mark of a whole block, with a blocking `recv`: stalls; `poll` first.
- Relayed runs of 50 ms (Ice Lake): 19 to 21 s instead of 16, since a run costs 2 CPU ms.
- `relay_parts` of 64 instead of 80: 0.92 instead of 0.96 with slow uplinks.
- Detecting slow uplinks only by runs that do not spread: 0.5 to 0.9.
- A seeder that waits until its pieces have spread: 0.32 instead of 0.87 with slow uplinks.
- More requests at a seeder that sends a small share, with slow uplinks: 1.29 instead of 1.31; in one run of ten,
  one receiver still needs a third longer.
- Waiting for every promise in a rack; credit as confirmation: 0.51 and 0.58 instead of 0.76.
- Guessed ranges and connections before an origin's first answer: eight leechers read the same start: 1.7 copies
  instead of 1.15.
- Rack members without a rank: each remote piece crosses eight times.
- One TLS record for all messages of a loop iteration: no less CPU time.
- Announcing each new peer at once: 200 messages for each of 16 nodes.
- Granting that ends with the last run; twelve pulls at a time: 41 s instead of 29 for files of 2 MiB; no gain.
- One or two uploads at a time: worse by 0.11 and 0.03.
- Smaller first runs, grants by backlog, growing slots, deeper queues, fewer peers: at most 0.005 in the simulation.
- Cubic, pinned cores, `SCHED_BATCH`, lanes on demand, `POSIX_FADV_RANDOM`, rarer loop iterations: no gain on shaped
  links.
"""
