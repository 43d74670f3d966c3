"""Tests the Django backend of client/python with PostgreSQL, which has schema.sql, and with `larder follow`.

The arguments are the URL of PostgreSQL, its password, the client port of a node, and optionally the names of tests.
"""

import sys
import unittest

sys.dont_write_bytecode = True
names = sys.argv[4:] or ["pages", "outages", "transactions", "locks", "querysets", "tenants", "tags"]
result = unittest.main(module=None, argv=[sys.argv[0], *names], warnings="ignore", exit=False).result
if not result.wasSuccessful():
    sys.exit(1)
# The caller expects this last line, to which unittest would add the number of skipped tests.
print("OK")
