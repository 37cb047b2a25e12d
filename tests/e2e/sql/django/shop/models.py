"""Defines the models of docs/how-to/django.md."""

from django.db import models


class Order(models.Model):
    email = models.CharField(max_length=80, unique=True)
    notes = models.JSONField(default=dict)

    def __str__(self) -> str:
        return self.email


class Line(models.Model):
    pk = models.CompositePrimaryKey("order_id", "number")
    order = models.ForeignKey(Order, models.CASCADE)
    number = models.IntegerField()
    price = models.DecimalField(max_digits=10, decimal_places=2)

    def __str__(self) -> str:
        return str(self.pk)
