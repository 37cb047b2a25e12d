"""A small shop with sequences, unique and plain indexes, and foreign keys."""

from django.db import models


class Customer(models.Model):
    email = models.CharField(max_length=80, unique=True)
    spent = models.IntegerField(default=0)

    def __str__(self) -> str:
        return self.email


class Order(models.Model):
    customer = models.ForeignKey(Customer, models.PROTECT)
    receipt = models.IntegerField(unique=True)
    total = models.IntegerField(db_index=True)

    def __str__(self) -> str:
        return str(self.receipt)


class Line(models.Model):
    order = models.ForeignKey(Order, models.CASCADE)
    price = models.IntegerField()

    def __str__(self) -> str:
        return str(self.pk)
