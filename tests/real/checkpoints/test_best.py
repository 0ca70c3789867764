"""The best version of a run whose machines are lost."""

from machines import lan
from real.checkpoints.cluster import job, start_cluster, start_minio

__all__ = ["lan"]


def test_a_lost_best_version_fails_a_restore_unless_the_bucket_has_it_or_a_fallback_is_asked_for(lan):
    start_cluster(lan, "head", "one", **start_minio(lan))
    head, options = lan["head"], "copies=1, keep=1, every=2, to='s3://runs/run7'"
    lan["one"].ok(job("save(run(copies=1), 1, best=True)"))
    lan["one"].ok(job("c = run(keep=1); restore(c); save(c, 2)"))
    lan["one"].ok(job("save(run('stored', copies=1), 1, best=True)"))
    lan["one"].ok(job(f"c = run('stored', {options}); restore(c); save(c, 2); c.close()"))
    lan["one"].close()
    assert "the best checkpoint of 'run7' is not whole" in head.run(job("restore(run(wait=1))")).err
    done = head.ok(job("c = run(wait=1, copies=1); assert restore(c, fallback=True) == 2; save(c, 3)"))
    assert "the best checkpoint before this version is gone" in done.err
    assert head.ok(job("assert restore(run(wait=1)) == 3")).err == ""
    head.ok(job(f"assert restore(run('stored', wait=1, {options}), 'later') == 2"))
    assert (head.home / "later/checkpoint-1/Step.txt").read_text() == "1"
