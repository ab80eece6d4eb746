// Lets the static binary look up names in /etc/hosts and in DNS only. glibc has both built in.
//
// Otherwise glibc follows /etc/nsswitch.conf, and loads modules such as `myhostname` or `resolve` from the host. These
// belong to the host's glibc, and may crash a program that has another one.

#include <nss.h>

__attribute__((constructor)) static void use_built_in_lookups(void) {
    __nss_configure_lookup("hosts", "files dns");
    __nss_configure_lookup("passwd", "files");
}
