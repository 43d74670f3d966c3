"""Tests the installed package of client/python. The arguments are the client ports of three nodes, followers first."""

import asyncio
import dataclasses
import inspect
import json
import logging
import os
import subprocess
import sys
import threading
import time
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import redis
import redis.asyncio
from django.conf import settings
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured
from larder_cache import AsyncCache, Cache, add_tags
from larder_cache.django import LarderCache

HOST = "127.0.0.1"
PORTS = [int(port) for port in sys.argv[1:]]
LIMIT = 20
# Longer than any test, so a lease that is not released fails the test.
LONG = {"lease": 600, "wait": LIMIT}
URL = f"redis://{HOST}:{PORTS[0]}/1"

settings.configure(CACHES={"default": {"BACKEND": "larder_cache.django.LarderCache", "LOCATION": URL}})
logging.getLogger("larder_cache").addHandler(logging.NullHandler())


def until(condition):
    deadline = time.monotonic() + LIMIT
    while not condition():
        assert time.monotonic() < deadline, "the condition has not come true"
        time.sleep(0.005)


def fail():
    raise OSError("the database is down")


def unexpected():
    raise SystemExit("the value was computed again")


class Counting:
    """Counts the lookups that a client has begun, and those of them with a ticket."""

    lookups = repeats = 0

    def execute_command(self, *args, **options):
        self.lookups += "LEASE" in args
        self.repeats += "SINCE" in args
        return super().execute_command(*args, **options)


class Client(Counting, redis.Redis):
    pass


class AsyncClient(Counting, redis.asyncio.Redis):
    pass


class Fixture:
    options = {}

    def setUp(self):
        self.key, self.tag = f"key:{uuid.uuid4()}", f"tag:{uuid.uuid4()}"
        self.other = redis.Redis(HOST, PORTS[1])
        self.addCleanup(self.other.close)
        self.threads = ThreadPoolExecutor(40)
        self.addCleanup(self.threads.shutdown)

    def hold(self, ms=600_000):
        """Takes the lease at another node."""
        token = self.other.execute_command("CACHE.GET", self.key, "LEASE", ms)[2]
        self.assertIsNotNone(token)
        return token


class Threads(Fixture, unittest.TestCase):
    options = {"protocol": 2}

    def setUp(self):
        super().setUp()
        self.client = self.connect()
        self.cache = Cache(self.client)

    def connect(self, node=0, **options):
        client = Client(HOST, PORTS[node], **self.options, **options)
        self.addCleanup(client.close)
        return client

    def test_a_stampede_at_all_nodes_computes_once(self):
        clients = [self.connect(node) for node in range(3)]
        all_caches, calls = [Cache(client) for client in clients], []

        def compute():
            calls.append(1)
            until(lambda: all(client.lookups > 1 for client in clients))
            return b"\xff\x00"

        def call(number):
            return all_caches[number % 3].get_or_compute(self.key, compute, **LONG)

        self.assertEqual(list(self.threads.map(call, range(39))), [b"\xff\x00"] * 39)
        self.assertEqual(len(calls), 1)

    def test_a_slow_reader_does_not_store(self):
        for target in ({"tags": [self.tag]}, {"keys": [self.key]}, {"prefix": self.key[:-1]}):

            def compute(target=target):
                Cache(self.other).invalidate(**target)
                return "old"

            self.assertEqual(self.cache.get_or_compute(self.key, compute, tags=[self.tag], **LONG), "old")
            self.assertIsNone(self.other.get(self.key))

    def test_a_caller_after_an_invalidation_does_not_get_the_older_computation(self):
        later = []

        def compute():
            self.cache.invalidate(tags=[self.tag])
            later.append(self.threads.submit(self.cache.get_or_compute, self.key, lambda: "new", **LONG))
            until(lambda: self.client.lookups > 1)
            return "old"

        self.assertEqual(self.cache.get_or_compute(self.key, compute, tags=[self.tag], **LONG), "old")
        self.assertEqual(later[0].result(), "new")

    def test_a_waiter_takes_over_from_a_holder_that_fails(self):
        client, waiter = self.connect(1), []

        def compute():
            waiter.append(self.threads.submit(Cache(client).get_or_compute, self.key, lambda: 2, **LONG))
            until(lambda: client.lookups)
            fail()

        self.assertRaises(OSError, self.cache.get_or_compute, self.key, compute, **LONG)
        self.assertEqual(waiter[0].result(), 2)
        self.assertEqual(self.cache.get_or_compute(self.key, unexpected), 2)

    def test_a_waiter_takes_over_from_a_holder_that_is_gone(self):
        self.hold(100)
        self.assertIsNone(self.cache.get_or_compute(self.key, lambda: None))
        self.assertIsNone(self.cache.get_or_compute(self.key, unexpected))

    def test_a_value_that_cannot_be_serialized_releases_the_lease(self):
        self.assertRaises(TypeError, self.cache.get_or_compute, self.key, threading.Lock, **LONG)
        self.hold()

    def test_a_caller_that_has_waited_in_vain_does_not_store(self):
        self.hold()
        for wait in (0, 0.05):
            self.assertEqual(self.cache.get_or_compute(self.key, lambda: 1, wait=wait), 1)
        self.assertIsNone(self.other.get(self.key))

    def test_tags_and_ttl(self):
        self.cache.get_or_compute(self.key, lambda: 1, ttl=100, tags=[self.tag, "other"])
        self.assertTrue(0 < self.other.ttl(self.key) <= 100)
        self.cache.invalidate(tags=["unrelated"])
        self.assertEqual(self.cache.get_or_compute(self.key, unexpected), 1)
        self.cache.invalidate(tags=[*map(str, range(4096)), self.tag])
        self.assertEqual(self.cache.get_or_compute(self.key, lambda: 2), 2)

    def test_a_stale_value_serves_during_a_refresh_and_after_its_failure(self):
        self.cache.get_or_compute(self.key, lambda: "old", ttl=0.01, stale=600)
        until(lambda: self.other.get(self.key) is None)
        self.assertEqual(self.cache.get_or_compute(self.key, fail, **LONG), "old")
        self.assertRaises(OSError, self.cache.get_or_compute, self.key, fail, stale_if_error=False, **LONG)

        def refresh():
            return self.cache.get_or_compute(self.key, unexpected) + " and new"

        self.assertEqual(self.cache.get_or_compute(self.key, refresh), "old and new")
        self.cache.invalidate(keys=[self.key], stale=True)
        self.assertEqual(self.cache.get_or_compute(self.key, fail), "old and new")

    def test_the_decorator(self):
        calls = []

        @self.cache.cached(name=self.key, tags=lambda user, detail: [f"{self.tag}:{user}"])
        def load(user, detail=False):
            calls.append(user)
            return [user, detail]

        self.assertEqual([load(1), load(user=1), load(1, False), load(2)], [[1, False]] * 3 + [[2, False]])
        load.invalidate(1)
        self.assertEqual([self.other.exists(load.key(user)) for user in (1, 2)], [0, 1])
        self.cache.invalidate(tags=[f"{self.tag}:2"])
        load(1), load(2)
        load.invalidate_all()
        load(1)
        self.assertEqual(calls, [1, 2, 1, 2, 1])


class ThreadsWithResp3AndDecoding(Threads):
    options = {"protocol": 3, "decode_responses": True}


class Connections(Fixture, unittest.TestCase):
    def test_a_wait_outlasts_the_socket_timeout(self):
        self.hold(2200)
        with redis.Redis.from_url(f"redis://{HOST}:{PORTS[0]}", socket_timeout=2) as client:
            Cache(client, serializer=json).get_or_compute(self.key, lambda: [1])
        self.assertEqual(self.other.get(self.key), b"[1]")

    def test_a_waiter_leaves_a_single_connection_free(self):
        pool = redis.BlockingConnectionPool(host=HOST, port=PORTS[0], max_connections=1)
        self.addCleanup(pool.disconnect)
        for client in (Client(HOST, PORTS[0], single_connection_client=True), Client(connection_pool=pool)):
            token = self.hold()
            waiter = self.threads.submit(Cache(client).get_or_compute, self.key, lambda: 1, **LONG)
            until(lambda client=client: client.lookups > 2)
            self.assertEqual(client.info("clients")["blocked_clients"], 0)
            client.execute_command("CACHE.RELEASE", self.key, token)
            self.assertEqual(waiter.result(), 1)
            client.delete(self.key)
            client.close()

    def test_a_failed_early_refresh_returns_the_fresh_value(self):
        class Early(redis.Redis):
            def execute_command(self, *args, **options):
                return [b"hit", b"1", b"0-0-0"] if args[0] == "CACHE.GET" else super().execute_command(*args, **options)

        with Early(HOST, PORTS[0]) as client:
            cache = Cache(client, serializer=json)
            self.assertEqual(cache.get_or_compute(self.key, fail, stale_if_error=False), 1)
            self.assertEqual(cache.get_or_compute(self.key, lambda: 2), 2)

    def test_mistakes_are_refused_before_the_computation(self):
        cache = Cache(self.other)
        for options in ({"ttl": 0}, {"stale": -1}, {"lease": 4000}, {"tags": map(str, range(251))}):
            self.assertRaises(ValueError, cache.get_or_compute, self.key, unexpected, **options)
        self.assertRaises(TypeError, cache.get_or_compute, self.key, unexpected, tags="tag")
        self.assertRaises(TypeError, cache.cached(), asyncio.sleep)
        self.assertRaises(TypeError, cache.cached(), lambda: 1)
        self.assertRaises(TypeError, AsyncCache, self.other)

    def test_keys_tell_arguments_apart(self):
        point = dataclasses.make_dataclass("Point", ["x"])
        key = Cache(self.other).cached(name="f")(lambda value: 0).key
        values = [1, 1.0, True, "1", b"1", [1], (1,), {1}, {1: 1}, {"1": 1}, None, point(1), point(2), uuid.uuid4()]
        self.assertEqual(len(set(map(key, values))), len(values))
        self.assertEqual(key({"a": 1, "b": 2}), key({"b": 2, "a": 1}))
        self.assertRaisesRegex(TypeError, "key=", key, object())

    def test_keys_are_the_same_in_every_process(self):
        code = "import redis, larder_cache as c; print(c.Cache(redis.Redis()).cached(name='f')(len).key(set('abcdef')))"
        output = subprocess.check_output([sys.executable, "-c", code], env={**os.environ, "PYTHONHASHSEED": "1"})
        self.assertEqual(output.decode().strip(), Cache(self.other).cached(name="f")(len).key(set("fedcba")))

    def test_a_method_is_decorated_with_a_key(self):
        class Shop:
            @Cache(self.other).cached(name=self.key, key=lambda self, item: item)
            def price(self, item):
                return item * 2

        self.assertEqual(Shop().price(4), 8)
        self.assertTrue(self.other.exists(f"{self.key}:4"))


class Waiting(Fixture, unittest.TestCase):
    def crowd(self, compute, **options):
        """Calls through six clients. The first computation lasts until all others wait. Returns the futures."""
        clients, calls = [Client(HOST, PORTS[number % 3], **options) for number in range(6)], []

        def call(client):
            def counted():
                calls.append(client)
                if (number := len(calls)) <= 2:
                    # Each waiter begins another lookup, so the computation outlasts a WAIT.
                    before = {other: other.repeats for other in clients if other not in calls}
                    until(lambda: all(other.repeats > count for other, count in before.items()))
                return compute(number)

            with client:
                return Cache(client).get_or_compute(self.key, counted, tags=[self.tag], **LONG)

        return [self.threads.submit(call, client) for client in clients]

    def test_void_leases_serve_all_callers_with_two_computations(self):
        def compute(number):
            Cache(self.other).invalidate(tags=[self.tag])
            return number

        for polls in (False, True):
            futures = self.crowd(compute, single_connection_client=polls)
            self.assertEqual(sorted(future.result() for future in futures), [1, 2, 2, 2, 2, 2])
            self.assertIsNone(self.other.get(self.key))

    def test_a_value_from_a_stale_input_is_shared(self):
        cache, inner = Cache(self.other), f"{self.key}:inner"
        cache.get_or_compute(inner, lambda: 10)
        cache.invalidate(keys=[inner], stale=True)
        futures = self.crowd(lambda number: number + cache.get_or_compute(inner, fail))
        self.assertEqual(sorted(future.result() for future in futures), [11, 12, 12, 12, 12, 12])
        self.assertIsNone(self.other.get(self.key))

    def test_callers_stop_waiting_after_two_failures(self):
        together = threading.Barrier(4, timeout=LIMIT / 2)
        futures = self.crowd(lambda number: fail() if number <= 2 else together.wait())
        self.assertEqual(sorted(future.result() for future in futures if not future.exception()), [0, 1, 2, 3])


class Inputs(Fixture, unittest.TestCase):
    def setUp(self):
        super().setUp()
        self.cache, self.inner = Cache(self.other), f"{self.key}:inner"

    def assert_tagged(self, tag):
        self.assertTrue(self.other.exists(self.key))
        self.cache.invalidate(tags=[tag])
        self.assertFalse(self.other.exists(self.key))

    def test_tags_pass_through_computations_and_hits(self):
        def leaf():
            return self.cache.get_or_compute(f"{self.key}:leaf", lambda: 1, tags=[self.tag])

        def middle():
            return self.cache.get_or_compute(self.inner, leaf)

        for warm in (list, leaf, middle):
            warm()
            self.cache.get_or_compute(self.key, middle)
            self.assert_tagged(self.tag)

    def test_tags_depend_on_the_result(self):
        many = [f"{self.tag}:{number}" for number in range(300)]
        self.cache.get_or_compute(self.key, lambda: many, result_tags=list)
        self.assert_tagged(many[-1])
        self.cache.get_or_compute(self.key, lambda: add_tags([self.tag]))
        self.assert_tagged(self.tag)
        self.assertRaises(TypeError, self.cache.get_or_compute, self.key, unexpected, result_tags=["tag"])
        self.assertRaises(TypeError, self.cache.get_or_compute, self.key, lambda: 1, result_tags=str, **LONG)
        self.hold()

    def test_a_value_from_a_stale_input_is_not_stored(self):
        self.cache.get_or_compute(self.key, lambda: 1)
        self.cache.invalidate(keys=[self.key], stale=True)
        # First the refresh fails, and then another client is refreshing.
        for prepare in (list, self.hold):
            prepare()
            self.assertEqual(self.cache.get_or_compute("page", lambda: self.cache.get_or_compute(self.key, fail)), 1)
            self.assertFalse(self.other.exists("page"))

    def test_a_value_from_a_shared_input_is_not_stored(self):
        class Sharing(redis.Redis):
            def execute_command(self, *args, **options):
                return [b"shared", b"1", None, None, None]

        inner = Cache(Sharing(HOST, PORTS[0]), serializer=json)
        self.assertEqual(self.cache.get_or_compute(self.key, lambda: inner.get_or_compute(self.inner, unexpected)), 1)
        self.assertFalse(self.other.exists(self.key))
        self.hold()


def returning(value):
    return lambda: asyncio.sleep(0, value)


class Tasks(Fixture, unittest.IsolatedAsyncioTestCase):
    options = {"protocol": 2, "max_connections": 8}

    async def asyncSetUp(self):
        asyncio.get_running_loop().set_debug(False)
        self.client = AsyncClient(host=HOST, port=PORTS[0], **self.options)
        self.addAsyncCleanup(self.client.aclose)
        self.cache = AsyncCache(self.client)

    def start(self, compute, **options):
        return asyncio.create_task(self.cache.get_or_compute(self.key, compute, **LONG, **options))

    async def test_a_thousand_tasks_compute_once_with_few_connections(self):
        calls = []

        async def compute():
            calls.append(1)
            await asyncio.to_thread(until, lambda: self.client.lookups > 1)
            return b"\xff"

        self.assertEqual(await asyncio.gather(*(self.start(compute) for _ in range(1000))), [b"\xff"] * 1000)
        self.assertEqual(len(calls), 1)

    async def test_void_leases_serve_all_tasks_with_two_computations(self):
        calls = []

        async def compute():
            calls.append(before := self.client.repeats)
            await asyncio.to_thread(until, lambda: self.client.repeats > before)
            await self.cache.invalidate(tags=[self.tag])
            return len(calls)

        values = await asyncio.gather(*(self.start(compute, tags=[self.tag]) for _ in range(200)))
        self.assertEqual(sorted(values), [1] + [2] * 199)

    async def test_a_computation_knows_what_its_tasks_read(self):
        def compute():
            return asyncio.gather(self.cache.get_or_compute(f"{self.key}:inner", returning(1), tags=[self.tag]))

        await asyncio.gather(self.start(compute), self.cache.get_or_compute(f"{self.key}:beside", returning(2)))
        self.assertTrue(self.other.exists(self.key))
        await self.cache.invalidate(tags=[self.tag])
        self.assertEqual([self.other.exists(self.key), self.other.exists(f"{self.key}:beside")], [0, 1])

    async def test_a_cancelled_holder_releases_its_lease(self):
        started = asyncio.Event()

        async def compute():
            started.set()
            await asyncio.Event().wait()

        holder = self.start(compute)
        await started.wait()
        waiter = self.start(returning(2))
        holder.cancel()
        self.assertEqual(await waiter, 2)
        self.assertTrue(self.other.exists(self.key))
        self.assertTrue(holder.cancelled())

    async def test_a_token_that_arrives_after_a_cancellation_is_released(self):
        first = self.start(returning(1))
        await asyncio.sleep(0)
        first.cancel()
        self.assertEqual(await self.start(returning(2)), 2)
        self.assertTrue(self.other.exists(self.key))

    async def test_a_caller_after_an_invalidation_does_not_get_the_older_computation(self):
        later = []

        async def compute():
            await self.cache.invalidate(tags=[self.tag])
            later.append(self.start(returning("new")))
            await asyncio.to_thread(until, lambda: self.client.lookups > 1)
            return "old"

        self.assertEqual(await self.start(compute, tags=[self.tag]), "old")
        self.assertEqual(await later[0], "new")

    async def test_a_failure_reaches_the_caller_unless_there_is_a_stale_value(self):
        with self.assertRaises(OSError):
            await self.start(fail)
        await self.start(returning(1), tags=[self.tag])
        await self.cache.invalidate(tags=[self.tag], stale=True)
        self.assertEqual(await self.start(fail), 1)
        self.assertEqual(await self.start(returning(2)), 2)

    async def test_a_caller_that_has_waited_in_vain_does_not_store(self):
        self.hold()
        self.assertEqual(await self.cache.get_or_compute(self.key, returning(1), wait=0.05), 1)
        self.assertIsNone(self.other.get(self.key))

    async def test_the_decorator(self):
        calls = []

        @self.cache.cached(name=self.key, ttl=100)
        async def load(user):
            calls.append(user)
            return len(calls)

        self.assertTrue(inspect.iscoroutinefunction(load))
        self.assertEqual([await load(1), await load(1)], [1, 1])
        await load.invalidate(1)
        self.assertEqual(await load(1), 2)
        await load.invalidate_all()
        self.assertEqual(await load(1), 3)


class TasksWithResp3AndOneConnection(Tasks):
    options = {"protocol": 3, "decode_responses": True, "single_connection_client": True}


class Django(Fixture, unittest.IsolatedAsyncioTestCase):
    def setUp(self):
        super().setUp()
        self.cache = self.backend()
        self.raw = redis.Redis.from_url(URL)
        self.addCleanup(self.raw.close)

    def backend(self, **settings):
        return LarderCache(URL, {"KEY_PREFIX": self.key, "OPTIONS": LONG, **settings})

    def ttl(self, key, version=None):
        return self.raw.ttl(self.cache.make_key(key, version))

    def test_the_basic_api(self):
        cache = self.cache
        self.assertEqual([cache.add("a", {"x": 1}), cache.add("a", 2), cache.get("a")], [True, False, {"x": 1}])
        cache.set_many({"b": None, "c": 3}, tags=[self.tag])
        self.assertEqual(cache.get_many(["b", "c", "d"]), {"b": None, "c": 3})
        self.assertEqual([cache.incr("c", 2), cache.decr("c"), cache.incr_version("c")], [5, 4, 2])
        self.assertEqual([cache.get("c"), cache.get("c", version=2)], [None, 4])
        self.assertRaises(ValueError, cache.incr, "d")
        self.assertRaises(ValueError, cache.incr_version, "d")
        cache.invalidate(tags=[self.tag])
        self.assertEqual(["a" in cache, "b" in cache, cache.has_key("c", 2)], [True, False, False])
        self.assertEqual([cache.touch("a", None), self.ttl("a"), cache.delete("a")], [True, -1, True])

    def test_timeouts(self):
        for tags in ([], [self.tag]):
            for timeout, ttls in ((None, [-1]), (100, range(1, 101)), (0, [-2]), (-1, [-2])):
                self.cache.set("a", 1, timeout, tags=tags)
                self.cache.delete("b")
                self.assertEqual(self.cache.get_or_set("b", lambda: 2, timeout, tags=tags), 2)
                self.assertIn(self.ttl("a"), ttls)
                self.assertIn(self.ttl("b"), ttls)
        self.assertEqual([self.cache.get_or_set("c", 0), self.cache.incr("c")], [0, 1])
        self.assertIn(self.ttl("c"), range(101, 301))

    def test_get_or_set_computes_once(self):
        calls, arrived = [], []

        def compute():
            calls.append(1)
            until(lambda: len(arrived) == 10)
            return 7

        def call(_):
            arrived.append(1)
            return self.backend().get_or_set("a", compute, version=3)

        self.assertEqual(list(self.threads.map(call, range(10))), [7] * 10)
        self.assertEqual([len(calls), self.cache.incr("a", version=3)], [1, 8])

    def test_get_or_set_does_not_undo_a_delete_or_clear(self):
        for remove in (lambda: self.cache.delete("a"), self.cache.clear):
            self.assertEqual(self.cache.get_or_set("a", lambda remove=remove: [remove(), "old"][1]), "old")
            self.assertNotIn("a", self.cache)

    def test_plain_reads_pass_their_tags_on(self):
        for read, value in ((lambda: self.cache.get("a"), 1), (lambda: self.cache.get_many("ab"), {"a": 1})):
            self.cache.set("a", 1, tags=[self.tag])
            self.assertEqual([self.cache.get_or_set("page", read), self.cache.get("page")], [value, value])
            self.cache.invalidate(tags=[self.tag], stale=True)
            self.assertNotIn("page", self.cache)
        self.assertEqual(self.cache.get_or_set("page", lambda: self.cache.get("a", "stale")), "stale")

    def test_get_many_is_atomic_within_a_computation(self):
        send = redis.Redis.execute_command

        def interleaved(client, *args, **options):
            replies = send(client, *args, **options)
            if args[0] == "CACHE.MGET":
                self.cache.set_many({"a": 2, "b": 2})
                replies[1] = send(client, *args, **options)[1]
            return replies

        self.cache.set_many({"a": 1, "b": 1})
        with mock.patch.object(redis.Redis, "execute_command", interleaved):
            self.assertEqual(self.cache.get_or_set("page", lambda: self.cache.get_many("ab")), {"a": 2, "b": 2})

    def test_clear_leaves_other_caches(self):
        def key_function(key, prefix, version):
            return f"site/{prefix}/{version}/{key}"

        longer, custom = self.backend(KEY_PREFIX=self.key + "x"), self.backend(KEY_FUNCTION=key_function)
        for cache in (self.cache, longer, custom):
            cache.set("a", 1, version=12)
        self.cache.clear()
        self.assertEqual([cache.get("a", version=12) for cache in (self.cache, longer, custom)], [None, 1, 1])
        custom.clear()
        self.assertEqual([cache.get("a", version=12) for cache in (longer, custom)], [1, None])
        self.assertRaises(ImproperlyConfigured, self.backend(KEY_FUNCTION=lambda key, prefix, version: key).clear)
        caches["default"].clear()
        self.assertIsNone(longer.get("a", version=12))

    def test_decoding_is_refused(self):
        self.assertRaises(ImproperlyConfigured, self.backend, OPTIONS={"decode_responses": True})

    async def test_the_async_api(self):
        cache, calls = self.cache, []

        async def compute():
            calls.append(1)
            return await cache.aget("absent", 5)

        values = await asyncio.gather(*(cache.aget_or_set("a", compute, None, tags=[self.tag]) for _ in range(50)))
        self.assertEqual([values, calls], [[5] * 50, [1]])
        self.assertEqual([await cache.aincr("a", 2), await cache.adecr("a"), self.ttl("a")], [7, 6, -1])
        await cache.aset("b", 1, tags=[self.tag])
        await cache.aset_many({"c": 2, "d": 3})
        await cache.ainvalidate(tags=[self.tag])
        await cache.adelete_many(["d"])
        self.assertEqual(await cache.aget_many("abcd"), {"c": 2})
        self.assertEqual([await cache.aincr_version("c"), await cache.ahas_key("c", 2)], [2, True])
        self.assertEqual([await cache.aget_or_set("e", compute, 0), await cache.aget_or_set("f", 1)], [5, 1])
        await cache.aclear()
        self.assertEqual(await cache.aget_many("ef"), {})


if __name__ == "__main__":
    # Its last line is OK if all tests pass.
    unittest.main(argv=sys.argv[:1], warnings="ignore")
