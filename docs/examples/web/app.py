"""A sample shop. The web service takes orders, and the worker marks them as shipped."""

import os
import sys
import time
from contextlib import closing
from pathlib import Path

import psycopg2
from flask import Flask, request

app = Flask(__name__)


def execute(sql, values=None):
    """Runs SQL in one transaction, and returns its rows. Each call connects anew, so it follows a failover."""
    password = Path(os.environ["PASSWORD_FILE"]).read_text().strip()
    # A server that has crashed closes no connections. Without these timeouts, a query could wait for hours.
    connection = psycopg2.connect(
        password=password, connect_timeout=5, keepalives_idle=5, keepalives_interval=2, tcp_user_timeout=15000
    )
    with closing(connection), connection, connection.cursor() as cursor:
        cursor.execute(sql, values)
        return cursor.fetchall() if cursor.description else []


@app.get("/up")
def up():
    return "ok\n"


@app.route("/", methods=["GET", "POST"])
def orders():
    if request.method == "POST":
        execute("insert into orders (item) values (%s)", [request.form["item"]])
    rows = execute("select item, state from orders order by id desc limit 20")
    page = "".join(f"{item}: {state}\n" for item, state in rows)
    return page or "no orders\n", {"Content-Type": "text/plain; charset=utf-8"}


def migrate():
    execute(Path("schema.sql").read_text())


def work():
    while True:
        try:
            execute("update orders set state = 'shipped' where state = 'new'")
        except psycopg2.OperationalError as error:
            print(f"will try again: {error}", file=sys.stderr)
        time.sleep(2)


if __name__ == "__main__":
    {"migrate": migrate, "work": work}[sys.argv[1]]()
