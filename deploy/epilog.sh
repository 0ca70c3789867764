#!/bin/sh
# Slurm, Epilog=: releases the models that prolog.sh asked for. It always ends with 0, or Slurm would drain the machine.
export PATH="/usr/local/bin:/usr/bin:/bin:/opt/megalfs/bin${PATH:+:$PATH}"
[ ! -r /etc/default/megalfs ] || . /etc/default/megalfs
export MEGALFS_ROOT="${MEGALFS_ROOT:-/var/lib/megalfs}"
note=${MEGALFS_JOBS:-/run/megalfs-jobs}/$SLURM_JOB_ID
[ -e "$note" ] || exit 0
timeout 20 megalfs drop --as "slurm-$SLURM_JOB_ID"
rm -f "$note"
exit 0
