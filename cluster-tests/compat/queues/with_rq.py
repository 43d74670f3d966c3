"""Enqueues a batch of RQ jobs."""

import os
from datetime import timedelta

from jobs import named, perform
from redis import Redis
from rq import Queue, Repeat, Retry
from rq.group import Group

connection = Redis.from_url(os.environ["REDIS_URL"])
queue, high = Queue(connection=connection), Queue("high", connection=connection)
high.enqueue(perform, "rq", named("retried"), retry=Retry(max=3, interval=1))
high.enqueue(perform, "rq", named("repeated"), repeat=Repeat(times=1, interval=1))
high.enqueue(abs, "fails for good")
queue.enqueue_in(timedelta(seconds=1), perform, "rq", named("delayed"))
plain = [Queue.prepare_data(perform, ("rq", named(number))) for number in range(20)]
members = Group.create(connection).enqueue_many(queue, plain)
queue.enqueue(perform, "rq", named("dependent"), depends_on=members[-2:])
