"""A Flask application that registers as the service `payment`.

Run: gunicorn --chdir examples/web --workers 2 --bind 127.0.0.1:9001 payment:app
"""

from flask import Flask, request

from kvstore.integrations.wsgi import RegistrationMiddleware

app = Flask(__name__)
app.wsgi_app = RegistrationMiddleware(app.wsgi_app, service="payment")  # type: ignore[method-assign]


@app.get("/quote/<int:amount>")
def quote(amount: int) -> dict[str, object]:
    return {"total": amount + 30, "payment": request.environ["SERVER_PORT"]}
