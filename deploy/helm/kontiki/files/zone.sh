# Asks the Kubernetes API for the zone of the pod's host, and leaves it for the server.
set -eu

api=$KUBERNETES_SERVICE_HOST
case $api in *:*) api="[$api]" ;; esac
host=$(sed 's/^/Authorization: Bearer /' /etc/kontiki/api/token |
    curl --silent --show-error --fail --globoff --noproxy '*' --max-time 10 --header @- --cacert /etc/kontiki/api/ca.crt \
        "https://$api:$KUBERNETES_SERVICE_PORT/api/v1/nodes/$POD_HOST?pretty=true")
printf '%s\n' "$host" | sed -n 's|^ *"topology.kubernetes.io/zone": "\(..*\)".*|\1|p' >/tmp/zone
