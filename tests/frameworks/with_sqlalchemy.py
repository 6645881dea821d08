"""Migrates with Alembic, and tests the result through SQLAlchemy and asyncpg."""

import os
import unittest

import asyncpg
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

URL = os.environ["DATABASE_URL"]
ENGINE = sa.create_engine(sa.make_url(URL).set(drivername="postgresql+psycopg"))


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "item"
    id: Mapped[int] = mapped_column(primary_key=True)
    price: Mapped[int] = mapped_column(index=True)


class Migrated(unittest.IsolatedAsyncioTestCase):
    async def test_the_migration_fits_the_model(self) -> None:
        with ENGINE.connect() as connection:
            context = MigrationContext.configure(connection)
            steps = Operations(context)
            with context.begin_transaction():
                steps.create_table("item", sa.Column("id", sa.Integer, primary_key=True))
                steps.add_column("item", sa.Column("price", sa.Integer, nullable=False))
                with context.autocommit_block():
                    steps.create_index(None, "item", ["price"], postgresql_concurrently=True)
            self.assertNotIn("item", str(compare_metadata(context, Base.metadata)))

        with Session(ENGINE) as session, session.begin():
            session.add(Item(price=3))
        other = await asyncpg.connect(f"{URL}&channel_binding=require")
        self.assertEqual(await other.fetchval("SELECT price FROM item"), 3)
        await other.close()


unittest.main()
