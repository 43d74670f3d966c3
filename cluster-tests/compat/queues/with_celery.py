"""A Celery application. As a program, it enqueues a batch."""

import os

from celery import Celery, chain, chord
from jobs import named, perform

app = Celery(broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])


@app.task(name="job", autoretry_for=[RuntimeError], default_retry_delay=1)
def job(name):
    perform("celery", name)


if __name__ == "__main__":
    job.delay(named("retried"))
    job.apply_async([named("delayed")], countdown=1)
    # The priorities keep the chord open from the first jobs to the last.
    chord([job.si(named(f"part{rank}")).set(priority=rank) for rank in (0, 3, 6, 9)])(job.si(named("chord")))
    chain(job.si(named("first")), job.si(named("second"))).delay()
    for number in range(20):
        job.delay(named(number))
