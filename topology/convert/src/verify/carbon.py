"""Routes each name on standard input with the installed carbon, and prints its new name and destinations."""
import sys

sys.path = [folder for folder in sys.path if folder] + ['/opt/graphite/lib']
import os

from carbon.conf import settings
from carbon.regexlist import BlackList, WhiteList
from carbon.routers import DatapointRouter
from carbon.util import TaggedSeries, parseDestinations

file, instance, settings['relay-rules'] = sys.argv[1:]
settings['aggregation-rules'] = None
settings.readFrom(file, 'relay')
settings.readFrom(file, 'relay:' + instance)
if settings.USE_WHITELIST:
    for names, name in (BlackList, 'blacklist.conf'), (WhiteList, 'whitelist.conf'):
        names.list_file = os.path.join(os.path.dirname(file), name)
        names.read_list()
router = DatapointRouter.plugins[settings.RELAY_METHOD](settings)
for destination in parseDestinations(settings.DESTINATIONS):
    router.addDestination(destination)

for name in map(str.strip, sys.stdin):
    passes = name not in BlackList and (not WhiteList or name in WhiteList)
    if settings.get('TAG_RELAY_NORMALIZED'):
        try:
            name = TaggedSeries.parse(name).path
        except Exception:
            pass  # The relay also forwards unparsable names unchanged.
    found = router.getDestinations(name) if passes else []
    print(name, *(('[%s]:%d' if ':' in host else '%s:%d') % (host, port) for host, port, _ in found))
