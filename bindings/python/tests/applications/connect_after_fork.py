"""Settings of gunicorn. It calls the hook before gevent patches the worker."""

import wsgi_application


def post_fork(server: object, worker: object) -> None:
    wsgi_application.client()
