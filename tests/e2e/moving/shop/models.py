"""The shop's tables. Those without a key, and the triggers, are in install.py."""

from django.db import models


class Till(models.Model):
    client = models.IntegerField(primary_key=True)
    steps = models.IntegerField(default=0)


class Customer(models.Model):
    email = models.EmailField(unique=True)
    settings = models.JSONField(default=dict)
    spent = models.DecimalField(max_digits=12, decimal_places=2, default=0)  # a trigger keeps it


class Product(models.Model):
    description = models.TextField()
    sold = models.PositiveIntegerField(default=0)


class Order(models.Model):
    customer = models.ForeignKey(Customer, models.CASCADE)
    client = models.IntegerField()
    step = models.IntegerField()
    placed = models.DateTimeField(auto_now_add=True)
    total = models.DecimalField(max_digits=12, decimal_places=2, default=0)  # a trigger keeps it

    class Meta:
        indexes = (models.Index(fields=["client", "step"]),)


class Line(models.Model):
    order = models.ForeignKey(Order, models.CASCADE)
    product = models.ForeignKey(Product, models.PROTECT)
    price = models.DecimalField(max_digits=10, decimal_places=2)


class Audit(models.Model):
    """A trigger adds a row for each order that is inserted or deleted."""

    action = models.CharField(max_length=10)
    client = models.IntegerField()
    step = models.IntegerField()


class Voucher(models.Model):
    code = models.CharField(primary_key=True, max_length=40)
    client = models.IntegerField(unique=True)
    terms = models.TextField()


class Basket(models.Model):
    step = models.IntegerField()


class Archive(models.Model):
    """Its many short rows make up half of the data. No client touches them."""

    customer = models.ForeignKey(Customer, models.PROTECT)
    placed = models.DateTimeField()
    total = models.DecimalField(max_digits=12, decimal_places=2)
    note = models.TextField()
    details = models.JSONField()


class Document(models.Model):
    """Its long rows make up the other half."""

    body = models.TextField()
