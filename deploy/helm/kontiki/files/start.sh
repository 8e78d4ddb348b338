# Runs `kontiki` with the settings that are known only once the pod has a host.
set -eu

# A socket on [::] also accepts IPv4, but a kernel without IPv6 cannot open one.
case $POD_IPS in
    *:*) any='[::]' ;;
    *) any=0.0.0.0 ;;
esac

# The alert KontikiZonesUnknown looks for these prefixes.
if [ -n "${POD_HOST:-}" ] && [ -z "${KONTIKI_ZONE:-}" ]; then
    if [ -s /tmp/zone ]; then
        read -r KONTIKI_ZONE </tmp/zone
    elif [ -n "$POD_ZONE" ]; then
        KONTIKI_ZONE=k8s/$POD_ZONE
    else
        KONTIKI_ZONE=host/$POD_HOST
    fi
    export KONTIKI_ZONE
fi
exec kontiki "$@" "--listen=$any:7601" "--http=$any:7611"
