"""The settings, the models and the fixture of these tests."""

import logging
import sys
import threading
import time
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor
from unittest import mock
from urllib.parse import urlsplit

import django
import redis
from django.conf import settings
from django.core.cache import cache
from django.db import connections, models

LIMIT = 20
POSTGRES, PASSWORD, PORT = urlsplit(sys.argv[1]), sys.argv[2], int(sys.argv[3])
URL = f"redis://127.0.0.1:{PORT}"
DATABASE = {
    "ENGINE": "django.db.backends.postgresql",
    "HOST": POSTGRES.hostname,
    "PORT": POSTGRES.port,
    "USER": POSTGRES.username,
    "PASSWORD": PASSWORD,
    "NAME": POSTGRES.path[1:],
    "OPTIONS": {"options": "-c search_path=public,searched"},
}
# Longer than the waits of the tests, so a lease that is not released fails one.
OPTIONS = {"lease": 600, "wait": 2 * LIMIT}
CACHE = {"BACKEND": "larder_cache.django.LarderCache", "LOCATION": URL, "KEY_PREFIX": "shop", "OPTIONS": OPTIONS}

settings.configure(
    ALLOWED_HOSTS=["testserver"],
    CACHES={"default": CACHE},
    DATABASES={
        "default": DATABASE,
        "repeatable": {**DATABASE, "OPTIONS": {"isolation_level": 3}},
        "unfollowed": {**DATABASE, "NAME": "unfollowed"},
        "sqlite": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
    },
    LOGGING_CONFIG=None,
    ROOT_URLCONF="pages",
    INSTALLED_APPS=["django.contrib.contenttypes", "shop"],
    USE_TZ=True,
)
django.setup()
logging.getLogger().addHandler(logging.NullHandler())


class Author(models.Model):
    name = models.TextField()
    details = models.JSONField(null=True)


class Poet(Author):
    pass


class Book(models.Model):
    title = models.TextField()
    author = models.ForeignKey(Author, models.DO_NOTHING, related_name="books")


class Shelf(models.Model):
    books = models.ManyToManyField(Book)


class Overview(models.Model):
    pass


def until(condition):
    deadline = time.monotonic() + LIMIT
    while not condition():
        assert time.monotonic() < deadline, "the condition has not come true"
        time.sleep(0.005)


def sql(text, *parameters, using="default"):
    with connections[using].cursor() as cursor:
        cursor.execute(text, parameters or None)
        return cursor.fetchall() if cursor.description else None


def wait_for_feed():
    """Waits until the feed has invalidated all earlier commits."""
    row = uuid.uuid4()
    until(lambda: cache.set("barrier", 1, tags=[f"barrier:{row}"]) or "barrier" in cache)
    sql("INSERT INTO barrier VALUES (%s)", row)
    until(lambda: "barrier" not in cache)


class Case(unittest.TestCase):
    def setUp(self):
        # It must not import the backend: the first requests of a process do that.
        from larder_cache._protocol import Call

        with redis.Redis.from_url(URL) as client:
            client.execute_command("CACHE.INVALIDATE", "PREFIX", "shop:")
        self.waiting, accepts = set(), Call.accepts

        def observe(call, *args, **kwargs):
            is_last = accepts(call, *args, **kwargs)
            (self.waiting.add if call.is_waiting and not is_last else self.waiting.discard)(call)
            return is_last

        patch = mock.patch.object(Call, "accepts", observe)
        patch.start()
        self.addCleanup(patch.stop)

    def in_threads(self, count, work):
        def run(number):
            try:
                return work(number)
            finally:
                connections.close_all()

        with ThreadPoolExecutor(count) as threads:
            return list(threads.map(run, range(count)))

    def first_then_together(self, count):
        """A function whose first call lasts until the other callers wait. Their calls fail unless they overlap."""
        first, together = threading.Lock(), threading.Barrier(count - 1, timeout=LIMIT)
        return lambda: until(lambda: len(self.waiting) == count - 1) if first.acquire(False) else together.wait()
