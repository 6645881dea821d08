"""Both kinds of Django's tests: those that are rolled back, and those that commit."""

from django.contrib.auth.models import User
from django.db import IntegrityError
from django.test import TestCase, TransactionTestCase


class RolledBack(TestCase):
    def test_a_user_is_stored(self) -> None:
        User.objects.create(username="ada")
        self.assertEqual(User.objects.get().username, "ada")


class Committed(TransactionTestCase):
    def test_a_name_is_taken_once(self) -> None:
        User.objects.create(username="ada")
        with self.assertRaises(IntegrityError):
            User.objects.create(username="ada")
