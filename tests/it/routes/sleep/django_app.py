"""A Django application with one page, served by two Gunicorn workers."""

import os

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from gunicorn.app.base import BaseApplication

settings.configure(ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, SECRET_KEY="test")
urlpatterns = [path("", lambda request: HttpResponse(os.environ["CLUSTER_TASK_ID"]))]


class Server(BaseApplication):
    def load_config(self):
        for name, value in {"bind": "0.0.0.0:80", "workers": 2, "worker_tmp_dir": "/dev/shm"}.items():
            self.cfg.set(name, value)

    def load(self):
        return get_wsgi_application()


Server().run()
