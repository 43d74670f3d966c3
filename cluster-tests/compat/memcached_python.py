"""pymemcache and Django's backend. Arguments: the addresses of several nodes."""

import sys

import django
from django.conf import settings
from django.core.cache import cache
from pymemcache import serde
from pymemcache.client.base import Client
from pymemcache.client.hash import HashClient

servers = sys.argv[1:]

client = Client(servers[0], serde=serde.pickle_serde, default_noreply=False)
client.delete_many(["py:a", "py:n"])
assert client.add("py:a", {"x": [1, 2]}) and not client.add("py:a", 1)
value, token = client.gets("py:a")
assert value == {"x": [1, 2]}
assert client.cas("py:a", "é", token) is True and client.cas("py:a", "no", token) is False
assert client.append("py:a", "!") and client.get("py:a") == "é!"
assert client.incr("py:n", 1) is None and client.set("py:n", 5)
assert client.decr("py:n", 9) == 0 and client.get("py:n") == 0
assert client.touch("py:n", -1) and client.get("py:n") is None
assert client.stats()[b"curr_connections"] > 0 and client.version().startswith(b"1.6")

# A client keeps all its hits when its list of servers changes.
items = {f"py:{number}": number for number in range(2000)}
assert HashClient(servers, serde=serde.pickle_serde, default_noreply=False).set_many(items) == []
assert HashClient(servers[1:3], serde=serde.pickle_serde).get_many(items) == items

settings.configure(
    CACHES={"default": {"BACKEND": "django.core.cache.backends.memcached.PyMemcacheCache", "LOCATION": servers}}
)
django.setup()
cache.delete("later")
cache.set("page", ["a", 1], 60)
assert cache.get("page") == ["a", 1] and not cache.add("page", 2)
assert cache.get_or_set("later", 1, 40 * 24 * 3600) == 1 and cache.incr("later", 2) == 3
assert cache.set_many({"a": 1, "b": None}) == [] and cache.get_many(["a", "b", "c"]) == {"a": 1, "b": None}
assert cache.touch("page", 0) and not cache.has_key("page")
print("OK")
