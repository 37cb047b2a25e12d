"""These models take no notice of shards: they have automatic keys, foreign keys, unique columns and indexes."""

from django.db import models


class Customer(models.Model):
    email = models.EmailField(unique=True)
    name = models.CharField(max_length=80)
    settings = models.JSONField(default=dict)


class Product(models.Model):
    sku = models.SlugField(unique=True)
    category = models.IntegerField(db_index=True)
    price = models.DecimalField(max_digits=10, decimal_places=2)
    stock = models.PositiveIntegerField()


class Order(models.Model):
    customer = models.ForeignKey(Customer, models.CASCADE)
    state = models.CharField(max_length=10, default="new")
    placed = models.DateTimeField(auto_now_add=True, db_index=True)


class Line(models.Model):
    order = models.ForeignKey(Order, models.CASCADE)
    product = models.ForeignKey(Product, models.PROTECT)
    price = models.DecimalField(max_digits=10, decimal_places=2)
