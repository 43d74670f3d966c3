"""`fetch` tags a queryset with all of its tables, and with no others."""

from functools import partial

from asgiref.sync import async_to_sync
from django.core.cache import cache
from django.db import connection, connections
from django.db.models import BigIntegerField, Count, Exists, Func, OuterRef, Prefetch
from django.db.models.expressions import RawSQL
from django.db.models.functions import Concat, Now
from django.db.transaction import atomic, set_rollback
from django.test.utils import CaptureQueriesContext
from shop import Author, Book, Case, Overview, Poet, Shelf, sql, wait_for_feed


def is_cached(queryset):
    with CaptureQueriesContext(connections[queryset.db]) as queries:
        cache.fetch(queryset)
    return not queries


class Querysets(Case):
    def setUp(self):
        super().setUp()
        self.author = Author.objects.get(pk=Poet.objects.create(name="Ada", details={"born": 1815}).pk)
        Shelf.objects.create().books.add(self.author.books.create(title="Notes"))
        wait_for_feed()

    def test_a_change_of_any_table_invalidates(self):
        authors, books, shelves = Author.objects, Book.objects, Shelf.objects
        with_authors = Prefetch("books", books.select_related("author"))
        querysets = [
            (books.all(), "book"),
            (authors.filter(details__contains={"born": 1815}), "author"),
            (books.filter(author__name__icontains="d"), "book author"),
            (books.select_related("author"), "book author"),
            (books.order_by("author__name"), "book author"),
            (books.values(line=Concat("title", "author__name")), "book author"),
            (authors.annotate(Count("books")), "book author"),
            (authors.filter(Exists(books.filter(author=OuterRef("pk")))), "book author"),
            (authors.exclude(books__title="Sketch"), "book author"),
            (authors.filter(pk__in=RawSQL("SELECT b.id FROM SHOP_BOOK b, public.shop_shelf", [])), "author book shelf"),
            (authors.values("id").union(shelves.values("id")), "author shelf"),
            (shelves.prefetch_related("books"), "shelf shelf_books book"),
            (shelves.prefetch_related("books__author"), "shelf shelf_books book author"),
            (shelves.prefetch_related(with_authors), "shelf shelf_books book author"),
            (Poet.objects.all(), "poet author"),
            (books.none(), ""),
        ]
        for queryset, _ in querysets:
            self.assertCountEqual(cache.fetch(queryset), queryset.all())
        for table in ("author", "book", "shelf", "shelf_books", "poet"):
            column = "author_ptr_id" if table == "poet" else "id"
            sql(f"UPDATE shop_{table} SET {column} = {column}")
            wait_for_feed()
            kept = [table not in tables.split() for _, tables in querysets]
            self.assertEqual([is_cached(queryset) for queryset, _ in querysets], kept, table)

    def test_results_keep_their_form(self):
        one = Author.objects.filter(pk=self.author.pk)
        forms = [one.values("name"), one.values_list("name"), one.values_list("name", flat=True)]
        self.assertEqual([cache.fetch(form) for form in forms * 2], [[{"name": "Ada"}], [("Ada",)], ["Ada"]] * 2)
        cache.fetch(one.prefetch_related("books"))
        with CaptureQueriesContext(connection) as queries:
            (author,) = async_to_sync(cache.afetch)(one.prefetch_related("books"))
            self.assertEqual([author.books.all()[0].title, len(queries)], ["Notes", 0])

    def test_nothing_that_was_read_earlier_is_stored(self):
        self.author.name = "unsaved"
        books = self.author.books.all()
        list(books)[0].title = "unsaved"
        self.assertEqual([(book.title, book.author.name) for book in cache.fetch(books)], [("Notes", "Ada")])

    def test_a_transaction_reads_its_own_writes(self):
        titles = self.author.books.values_list("title", flat=True)
        cache.fetch(titles)
        with atomic():
            self.author.books.update(title="Draft")
            self.assertEqual(cache.fetch(titles), ["Draft"])
            set_rollback(True)
        self.assertEqual(cache.fetch(titles), ["Notes"])

    def test_a_transaction_takes_its_snapshot_after_the_lease(self):
        books = Book.objects.using("repeatable")
        with atomic("repeatable"):
            cache.fetch(books)
            self.assertNotEqual(sql("SHOW transaction_isolation", using="repeatable"), [("read committed",)])
        self.assertTrue(is_cached(books))
        with atomic():
            cache.fetch(Book.objects.all())
            sql("DELETE FROM shop_book")
            set_rollback(True)
        self.assertTrue(Book.objects.exists())

    def test_a_table_is_cached_only_while_it_is_published(self):
        sql("CREATE DATABASE unfollowed")
        self.addCleanup(sql, "DROP DATABASE unfollowed WITH (FORCE)")
        self.addCleanup(connections["unfollowed"].close)
        run, shelves = partial(sql, using="unfollowed"), Shelf.objects.using("unfollowed")
        run("CREATE TABLE shop_shelf (id serial PRIMARY KEY) PARTITION BY RANGE (id)")
        run("CREATE TABLE all_shelves PARTITION OF shop_shelf DEFAULT")
        with self.assertLogs("larder_cache") as logs:
            for count in range(3):
                self.assertEqual(len(cache.fetch(shelves)), count)
                shelves.create()
        self.assertEqual(["larder follow" in line for line in logs.output], [True])
        # The application's own invalidations still reach what it computes from such a table.
        for expected in (3, 3):
            self.assertEqual(cache.get_or_set("shelves", lambda: len(cache.fetch(shelves))), expected)
            shelves.create()
        cache.invalidate(tags=["shop_shelf"])
        self.assertNotIn("shelves", cache)
        for tables in ("TABLE shop_shelf", "TABLE all_shelves", "ALL TABLES"):
            run(f"CREATE PUBLICATION some_feed FOR {tables}")
            self.assertEqual([is_cached(shelves), is_cached(shelves)], [False, True])
            run("DROP PUBLICATION some_feed")
            cache.invalidate(tags=["shop_shelf"])
            self.assertEqual([is_cached(shelves), is_cached(shelves)], [False, False])

    def test_what_cannot_be_tagged_is_refused(self):
        from larder_cache.django import UntaggableError

        for queryset in (
            Overview.objects.all(),
            Book.objects.filter(pk__in=Overview.objects.all()),
            Book.objects.annotate(total=Func(function="count_books", output_field=BigIntegerField())),
            Book.objects.annotate(at=Now()),
            Book.objects.order_by("?"),
            Book.objects.extra(where=["title <> $$'$$"]),
            Book.objects.select_for_update(),
            Book.objects.using("sqlite"),
        ):
            self.assertRaises(UntaggableError, cache.fetch, queryset)
        self.assertRaises(TypeError, cache.fetch, Book.objects.raw("SELECT * FROM shop_book"))
