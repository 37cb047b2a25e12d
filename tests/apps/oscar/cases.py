"""Does a shop's main tasks with Oscar."""

from decimal import Decimal

from django.contrib.auth.models import User
from django.test import TestCase
from django.urls import reverse
from oscar.apps.catalogue.categories import create_from_breadcrumbs
from oscar.apps.offer.applicator import Applicator
from oscar.test import factories

ADDRESS = {"first_name": "Ada", "last_name": "Byron", "line1": "1 Mill Road", "line4": "London", "postcode": "N1 9GU"}


class Shop(TestCase):
    @classmethod
    def setUpTestData(cls):
        cls.user = User.objects.create_superuser("ada", "ada@example.com")
        cls.book = factories.create_product(title="Über Brücken", price=Decimal(10), num_in_stock=5)
        cls.category = create_from_breadcrumbs("Books > Engineering")
        with cls.captureOnCommitCallbacks(execute=True):
            cls.book.categories.add(cls.category)

    def setUp(self):
        self.client.force_login(self.user)

    def basket(self):
        basket = factories.create_basket(empty=True)
        basket.add_product(self.book, 2)
        return basket

    def test_a_customer_finds_a_product(self):
        self.assertContains(self.client.get(reverse("search:search"), {"q": "über"}), self.book.title)
        self.assertContains(self.client.get(self.book.get_absolute_url()), "5 available")

    def test_a_customer_checks_out(self):
        factories.CountryFactory(is_shipping_country=True)
        self.client.post(reverse("basket:add", args=[self.book.pk]), {"quantity": 2})
        self.client.post(reverse("checkout:shipping-address"), ADDRESS, follow=True)
        self.client.post(reverse("checkout:preview"), {"action": "place_order"}, follow=True)
        self.assertEqual(self.user.orders.get().total_incl_tax, 20)
        self.assertEqual(self.book.stockrecords.get().num_allocated, 2)

    def test_an_offer_covers_the_subcategories(self):
        books = factories.RangeFactory()
        basket = self.basket()
        books.included_categories.add(self.category.get_parent())
        factories.create_offer(product_range=books)
        Applicator().apply(basket)
        self.assertEqual(basket.total_excl_tax, 16)

    def test_reviews_rate_a_product(self):
        for score in (2, 5):
            factories.ProductReviewFactory(product=self.book, score=score)
        self.book.refresh_from_db()
        self.assertEqual(self.book.rating, 3.5)

    def test_the_dashboard_reports_an_order(self):
        factories.create_order(basket=self.basket(), user=self.user)
        for page in ("index", "order-list", "order-stats"):
            self.assertContains(self.client.get(reverse(f"dashboard:{page}")), "20.00")

    def test_an_order_outlives_its_product(self):
        order = factories.create_order(basket=self.basket())
        self.client.post(reverse("dashboard:catalogue-product-delete", args=[self.book.pk]))
        self.assertEqual(list(order.lines.values_list("product", "title")), [(None, self.book.title)])
