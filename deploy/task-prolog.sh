#!/bin/sh
# Slurm, TaskProlog=: waits inside the job, as its user, for the models that prolog.sh asked for.
#
# The job gets MEGALFS_MODEL, the path of its first model, and MEGALFS_MODELS, all paths separated by colons. These
# paths stay on one version while the job runs. If a model is unavailable, the job fails and its output says why.
# slurm.conf(5), TaskProlog: "print ..." goes to the task's output, and "export NAME=value" to its environment.
PATH="/usr/local/bin:/usr/bin:/bin:/opt/megalfs/bin"
MEGALFS_ROOT=
[ ! -r /etc/default/megalfs ] || . /etc/default/megalfs
: "${MEGALFS_JOB_WAIT:=30m}"
note=${MEGALFS_JOBS:-/run/megalfs-jobs}/$SLURM_JOB_ID
[ -e "$note" ] || exit 0

say() { printf '%s\n' "$1" | sed 's/^/print /'; }

# Without the user's environment and home, the command asks the machine's node and not one of the user's own.
# The user who owns the node's root has to name it.
[ -O "$MEGALFS_ROOT" ] || MEGALFS_ROOT=
pinned() { env -i PATH="$PATH" HOME=/nonexistent ${MEGALFS_ROOT:+"MEGALFS_ROOT=$MEGALFS_ROOT"} megalfs keep --job "slurm-$SLURM_JOB_ID" "$@" 2>&1; }

[ ! -s "$note" ] || { say "$(cat "$note")"; exit 1; }
said=$(pinned --wait 2s)
code=$?
if [ $code = 5 ] || [ $code = 9 ]; then
    # Slurm shows "print" lines only after this script has ended. The parent process is the task, so use its stderr.
    line="megalfs: waiting up to $MEGALFS_JOB_WAIT for the job's models"
    echo "$line" 2>/dev/null >>"/proc/$PPID/fd/2" || say "$line"
    said=$(pinned --wait "$MEGALFS_JOB_WAIT")
    code=$?
fi
notes=$(printf '%s\n' "$said" | grep -v '^/')
[ -z "$notes" ] || say "$notes"  # a job that starts gets the warnings too
[ $code = 0 ] || exit 1
paths=$(printf '%s\n' "$said" | grep '^/' | paste -s -d :)
printf 'export MEGALFS_MODEL=%s\nexport MEGALFS_MODELS=%s\n' "${paths%%:*}" "$paths"
