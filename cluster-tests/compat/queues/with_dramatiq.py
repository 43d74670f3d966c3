"""Dramatiq actors. As a program, it enqueues a batch."""

import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from jobs import named, perform

dramatiq.set_broker(RedisBroker(url=os.environ["REDIS_URL"]))


@dramatiq.actor(min_backoff=200, max_backoff=1000)
def job(name, _previous_result=None):
    perform("dramatiq", name)


@dramatiq.actor(queue_name="high", priority=-1, max_retries=0)
def fail():
    raise RuntimeError("fails for good")


if __name__ == "__main__":
    fail.send()
    job.send(named("retried"))
    job.send_with_options(args=(named("delayed"),), delay=1000)
    (job.message(named("first")) | job.message(named("second"))).run()
    for number in range(20):
        job.send(named(number))
