"""A guest book that stores the names of its visitors in PostgreSQL."""

import os

import psycopg
from flask import Flask, abort, redirect, render_template_string, request

MAX_NAME_LENGTH = 100
PAGE = """<!doctype html>
<meta name="viewport" content="width=device-width">
<title>Guest book</title>
<h1>Guest book</h1>
<form method="post">
  <input name="name" aria-label="Your name" placeholder="Your name" maxlength="{{ max_length }}" required>
  <button>Sign</button>
</form>
<ul>{% for name in names %}<li>{{ name }}</li>{% endfor %}</ul>
"""

app = Flask(__name__)


def connect():
    # Each request has its own connection, so that the site recovers at once when the database moves.
    return psycopg.connect(os.environ["DATABASE_URL"], connect_timeout=10)


@app.get("/")
def show():
    with connect() as database:
        rows = database.execute("SELECT name FROM guests ORDER BY id DESC LIMIT 100").fetchall()
    return render_template_string(PAGE, names=[name for (name,) in rows], max_length=MAX_NAME_LENGTH)


@app.post("/")
def sign():
    name = request.form["name"].strip()
    if not 0 < len(name) <= MAX_NAME_LENGTH or not name.isprintable():
        abort(400, f"A name has 1 to {MAX_NAME_LENGTH} printable characters.")
    with connect() as database:
        database.execute("INSERT INTO guests (name) VALUES (%s)", [name])
    return redirect("/", 303)
