"""upstash-redis and upstash-ratelimit over the REST API. Arguments: the URL and a token."""

import asyncio
import sys

from upstash_ratelimit import FixedWindow, Ratelimit, SlidingWindow, TokenBucket
from upstash_redis import Redis
from upstash_redis.asyncio import Redis as AsyncRedis
from upstash_redis.errors import UpstashError

url, token = sys.argv[1:]
redis = Redis(url=url, token=token)


def fails(call, prefix):
    try:
        call()
    except UpstashError as error:
        return str(error).startswith(prefix)
    return False


assert redis.ping() == "PONG"
assert redis.set("py:value", 'é😀\n"', ex=1000)
assert redis.mget("py:value", "py:none") == ['é😀\n"', None]
redis.hset("py:hash", values={"status": "OK", "ratio": 0.5})
assert redis.hgetall("py:hash") == {"status": "OK", "ratio": "0.5"}
redis.zadd("py:scores", {"a": 1.5})
assert redis.zrange("py:scores", 0, -1, withscores=True) == [("a", 1.5)]
assert redis.pipeline().incr("py:count").get("py:none").exec() == [1, None]
assert redis.multi().incr("py:count").set("py:other", 1).exec() == [2, True]
assert redis.eval("return {redis.call('incr', KEYS[1]), {ARGV[1]}}", ["py:count"], ["a"]) == [3, ["a"]]
assert fails(lambda: redis.incr("py:hash"), "WRONGTYPE")
assert fails(Redis(url=url, token="wrong").ping, "WRONGPASS")


async def count():
    async with AsyncRedis(url=url + "/", token=token) as client:
        return await client.pipeline().incr("py:count").exec()


assert asyncio.run(count()) == [4]

# No window of this length ends during the test.
DAYS = 36500
limiters = [FixedWindow(2, DAYS, "d"), SlidingWindow(2, DAYS, "d"), TokenBucket(2, 2, DAYS, "d")]
for number, limiter in enumerate(limiters):
    limit = Ratelimit(redis, limiter, prefix=f"py:{number}")
    assert [limit.limit("user").allowed for _ in range(3)] == [True, True, False], limiter
print("OK")
