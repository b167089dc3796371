"""Brings the database's schema up to date. A deploy runs this before it updates the site."""

import os

import psycopg

with psycopg.connect(os.environ["DATABASE_URL"]) as database:
    database.execute("CREATE TABLE IF NOT EXISTS guests (id serial PRIMARY KEY, name text NOT NULL)")
print("the schema is up to date")
