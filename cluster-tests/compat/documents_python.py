"""redis-py's JSON and Bloom filter commands. Argument: a node's address."""

import sys

import redis

host, port = sys.argv[1].split(":")
for client in (redis.Redis(host, int(port), protocol=2), redis.Redis(host, int(port), protocol=3)):
    client.delete("bike", "other", "seen", "copy")
    documents = client.json()
    bike = {"name": "é", "price": 10, "sold": False, "parts": [{"kg": 1.5}, {"kg": 3}]}
    assert documents.set("bike", "$", bike) and documents.get("bike") == bike
    assert documents.get("bike", "$.parts[?(@.kg > 2)].kg") == [3]
    assert documents.numincrby("bike", "$.price", 2) == [12]
    assert documents.toggle("bike", "$.sold") == [1]
    assert documents.arrappend("bike", "$.parts", {"kg": 0}) == [3] and documents.arrlen("bike", ".parts") == 3
    assert documents.merge("bike", "$", {"parts": None}) and documents.objlen("bike") == 3
    assert documents.mset([("other", "$", {"price": 1}), ("bike", "$.price", 2)])
    assert documents.mget(["bike", "none", "other"], "$.price") == [[2], None, [1]]
    assert documents.delete("bike", "$.name") == 1 and client.type("bike") == b"ReJSON-RL"
    assert documents.merge("bike", "$.sold", None) and documents.get("bike") == {"price": 2, "sold": None}
    assert documents.set("other", "$", [2**63]) and documents.numincrby("other", "$[0]", 1)
    assert documents.get("other") == [2**63 + 1]

    filters = client.bf()
    assert filters.create("seen", 0.001, 2) and filters.madd("seen", "a", "b", "c", "a") == [1, 1, 1, 0]
    position, chunk = filters.scandump("seen", 0)
    while position:
        assert filters.loadchunk("copy", position, chunk)
        position, chunk = filters.scandump("seen", position)
    assert filters.mexists("copy", "c", "d") == [1, 0] and filters.card("copy") == 3
    assert {module[b"name"] for module in client.module_list()} == {b"ReJSON", b"bf", b"search"}
    assert client.execute_command("COMMAND", "INFO", "json.set")

client = redis.Redis(host, int(port), protocol=3, decode_responses=True)
assert client.execute_command("JSON.GET", "bike", "FORMAT", "EXPAND", "$") == [[{"price": 2, "sold": None}]]
print("OK")
