"""meta-memcache. Arguments: the addresses of several nodes."""

import sys

from meta_memcache import (
    CacheClient,
    Key,
    LeasePolicy,
    RecachePolicy,
    ServerAddress,
    SetMode,
    StalePolicy,
    connection_pool_factory_builder,
)
from meta_memcache.protocol import RequestFlags

servers = [ServerAddress(host, int(port)) for host, port in (address.split(":") for address in sys.argv[1:])]
pools = connection_pool_factory_builder(connection_timeout=30, recv_timeout=30)
client, other = (CacheClient.cache_client_from_servers(some, pools) for some in (servers, servers[-1:]))

# Large values are compressed, and keys that are long or not ASCII are sent in base64.
items = {Key(f"meta:{number}"): number for number in range(100)}
items |= {Key("meta:é ü"): {"x": [1]}, Key("meta:" + "k" * 300): "text" * 10_000}
assert all(client.set(key, value, 600) for key, value in items.items())
assert other.multi_get([*items, "meta:none"]) == {**items, Key("meta:none"): None}
assert client.multi_get(items, touch_ttl=900) == items
assert client.touch("meta:1", 600) and not client.touch("meta:none", 600)

key = Key("meta:a")
assert client.invalidate(key) and not client.delete(key) and client.get(key) is None
assert not client.set(key, b"b", 600, set_mode=SetMode.REPLACE)
assert client.refill(key, b"b", 600) and not client.refill(key, b"no", 600)
assert client.set(key, b"c", 600, set_mode=SetMode.APPEND) and client.set(key, b"a", 600, set_mode=SetMode.PREPEND)
value, token = client.get_cas(key)
newer = other.set_cas(key, "new", 600, cas_token=token)
assert value == b"abc" and not client.set(key, "no", 600, cas_token=token) and client.delete(key, cas_token=newer)

assert not client.delta(key, 1) and client.delta_initialize_and_get(key, 1, 50, 600) == 50
assert client.delta(key, 5, no_reply=True) and client.delta_and_get(key, -2, refresh_ttl=900) == 53
assert client.delete(key, no_reply=True) and client.set(key, "quiet", 600, no_reply=True)

# Each of three replicas may report one first read.
asked = RequestFlags(return_fetched=True, return_last_access=True, return_size=True, return_key=True, opaque=b"o")
reads = [client.meta_get(key, asked).flags for _ in range(4)]
assert reads[0].fetched is False and any(read.fetched for read in reads)
assert all(read.last_access < 600 and read.size == 5 and read.opaque == b"o" for read in reads)

# Only the client that must compute a value gets None, while there is one to serve.
soon = RecachePolicy(ttl=900)
assert [each.get(key, recache_policy=soon) for each in (client, other)] == [None, "quiet"]
lease, waits = LeasePolicy(ttl=600, miss_retries=2), []
assert client.delete(key)
value, token = client.get_or_lease_cas(key, lease, lease_wait_fn=waits.append)
assert value is None and not waits
assert other.get_or_lease(key, lease, lease_wait_fn=waits.append) is None and len(waits) == 1
assert client.set(key, "computed", 600, cas_token=token)
stale = StalePolicy(mark_stale_on_deletion_ttl=600, mark_stale_on_cas_mismatch=True)
assert client.delete(key, stale_policy=stale)
assert [each.get_or_lease(key, lease) for each in (client, other)] == [None, "computed"]
assert other.set(key, "late", 600, cas_token=token, stale_policy=stale) and other.get(key) == "late"
print("OK")
