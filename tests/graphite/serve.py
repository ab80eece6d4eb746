"""Serves graphite-web on loopback.

    serve.py STORAGE PORT

STORAGE is the directory of a carbon-cache. Only its whisper files are read, not its cache.
"""

import os
import sys
from wsgiref.simple_server import make_server

storage, port = sys.argv[1:]
os.makedirs(f"{storage}/log/webapp", exist_ok=True)
# Without settings of its own, it would use those in /etc, and the carbon-cache of this host.
with open(f"{storage}/serve_settings.py", "w") as file:
    file.write(f"SECRET_KEY = 'test'\nSTORAGE_DIR = {storage!r}\nCARBONLINK_HOSTS = []\n")
sys.path.insert(0, storage)
os.environ["GRAPHITE_SETTINGS_MODULE"] = "serve_settings"
os.environ["DJANGO_SETTINGS_MODULE"] = "graphite.settings"

from django.core.wsgi import get_wsgi_application

make_server("127.0.0.1", int(port), get_wsgi_application()).serve_forever()
