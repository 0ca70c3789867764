"""A real Slurm for tests: one machine of a LAN runs its controller and its jobs."""

from machines import Machine
from processes import wait_until
from real.parts import MUNGE, SLURM, SLURMD, need

__all__ = ["start_slurm"]

SETTINGS = """
ClusterName=one
SlurmctldHost={name}({address})
SlurmUser=root
AuthInfo=socket={home}/munge.sock
StateSaveLocation={home}/state
SlurmdSpoolDir={home}/spool
SlurmctldPidFile={home}/slurmctld.pid
SlurmdPidFile={home}/slurmd.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=0
NodeName={name} NodeAddr={address} CPUs=8 State=UNKNOWN
PartitionName=main Nodes={name} Default=YES State=UP
"""


def start_slurm(machine: Machine, *settings: str) -> None:
    """Returns when the machine takes jobs; `settings` are more lines of slurm.conf."""
    munged, controller, daemon = (need(part) / part.program for part in (MUNGE, SLURM, SLURMD))
    home = machine.home
    machine.environ |= {"SLURM_CONF": f"{home}/slurm.conf"}
    (home / "munge.key").write_bytes(bytes(range(128)))
    (home / "munge.key").chmod(0o600)
    for name in ("state", "spool", "cg"):
        (home / name).mkdir()
    written = SETTINGS.format(name=machine.name, address=machine.address, home=home)
    (home / "slurm.conf").write_text(written + "\n".join(settings) + "\n")
    cgroup = f"CgroupPlugin=cgroup/v1\nCgroupMountpoint={home}/cg\nConstrainCores=no\n"  # it needs none
    (home / "cgroup.conf").write_text(cgroup)
    files = " ".join(f"--{name}-file {home}/munge.{name}" for name in ("key", "pid", "log", "seed"))
    machine.start(f"{munged} --foreground --force --socket {home}/munge.sock {files}")
    wait_until((home / "munge.sock").exists, "munge answers")
    machine.start(f"{controller} -D")
    machine.start(f"{daemon} -D")
    wait_until(lambda: "idle" in machine.run("sinfo -h -o %T").out, "the machine is ready for jobs")
