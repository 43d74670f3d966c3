"""The everyday jobs of the search libraries, each in RESP2 and RESP3.

    pip install --no-deps -r requirements.txt
    python main.py PORT[,PORT...] [options of pytest, such as -k langgraph]

The jobs take turns at the ports, on 127.0.0.1. Each uses names of its own, and deletes its indexes and keys.
"""

import itertools
import os
import sys
import uuid
from pathlib import Path

import pytest
from redis import Redis

HOST = "127.0.0.1"


class Nodes:
    """A plugin for pytest with the fixtures of all jobs."""

    def __init__(self, ports):
        self.ports, self.turns, self.refused = ports, itertools.cycle(ports), []

    def refuse_other_addresses(self, event, args):
        if event in ("socket.connect", "socket.getaddrinfo"):
            address = args[1] if event == "socket.connect" else args
            if address[0] != HOST or address[1] not in [None, *self.ports]:
                self.refused.append(address)
                raise PermissionError(f"{address} is not a node")

    # With `protocol=3` alone, redis-py returns raw maps, which RedisVL cannot read from any server.
    @pytest.fixture(params=["protocol=2", "protocol=3&legacy_responses=false"], ids=["resp2", "resp3"])
    def url(self, request):
        return f"redis://{HOST}:{next(self.turns)}?socket_timeout=60&{request.param}"

    @pytest.fixture
    def client(self, url):
        """For RESP3 it has redis-py's defaults, which convert replies to the shapes of RESP2."""
        with Redis.from_url(url.partition("&protocol=3")[0], decode_responses=True) as client:
            yield client

    @pytest.fixture
    def name(self, client):
        name = f"job{uuid.uuid4().hex}"
        yield name
        for index in client.execute_command("FT._LIST"):
            if name in index:
                client.ft(index).dropindex()
        if keys := client.keys(f"*{name}*"):
            client.delete(*keys)


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    nodes = Nodes([int(port) for port in sys.argv[1].split(",")])
    sys.addaudithook(nodes.refuse_other_addresses)
    sys.dont_write_bytecode = True
    os.environ.update(
        HF_HUB_OFFLINE="1",
        LANGSMITH_TRACING="false",
        LITELLM_LOCAL_MODEL_COST_MAP="True",
        LITELLM_MODE="PRODUCTION",  # It then reads no .env file.
        PYTEST_DISABLE_PLUGIN_AUTOLOAD="1",
        REDIS_OM_URL=f"redis://{HOST}:{nodes.ports[0]}",
    )
    options = ["-q", "--tb=short", "--disable-warnings", "-p", "no:cacheprovider", *sys.argv[2:]]
    if code := pytest.main([str(Path(__file__).parent), *options], plugins=[nodes]):
        sys.exit(code)
    assert not nodes.refused, f"a library tried to reach {nodes.refused}"
    print("OK")


if __name__ == "__main__":
    main()
