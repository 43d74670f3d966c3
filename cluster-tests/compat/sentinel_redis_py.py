"""redis-py as a client of Sentinel: sentinel_redis_py.py PASSWORD HOST:PORT...

Counts until the key `done` exists, then stores how many commands were answered and how many failed.
"""

import sys
import time

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

password = sys.argv[1]
addresses = [(host, int(port)) for host, port in (word.split(":") for word in sys.argv[2:])]
# Without this, redis-py tries a dead Sentinel ten times before it asks the next.
options = {"retry": Retry(NoBackoff(), 0), "socket_timeout": 10}
sentinel = redis.Sentinel(addresses, min_other_sentinels=2, sentinel_kwargs=options, password=password)
master = sentinel.master_for("mymaster", socket_timeout=10)

master.set("from-redis-py", "1")
assert sentinel.slave_for("mymaster").get("from-redis-py") == b"1"

answered = failed = 0
while True:
    try:
        if master.exists("done"):
            break
        master.incr("redis-py")
        answered += 1
        time.sleep(0.002)
    except redis.RedisError as error:
        print(repr(error))
        failed += 1
        time.sleep(0.1)
master.rpush("counts:redis-py", answered, failed)
print("OK")
