# Restores a backup on the first pod, with the arguments as options, unless a cluster exists.
set -eu

case $POD_NAME in *-0) ;; *) exit ;; esac
data=/var/lib/kontiki/node
for file in IDENTITY JOINING READMITTED; do
    if [ -e $data/$file ]; then
        echo "Nothing is restored, because this volume already holds a node."
        exit
    fi
done

# This pod alone may have lost its volume, and would then serve old data beside the cluster. Silence does not rule that out, so
# every other founder must say that it has no cluster. They cannot create one without this pod.
while :; do
    silent=
    for peer in $OTHER_FOUNDERS; do
        if answer=$(kontiki --endpoints="$peer" --timeout=3s node list 2>&1); then
            echo "Nothing is restored, because $peer belongs to a cluster. This pod joins it."
            exit
        fi
        case $answer in
            *'is still being created'*) ;;
            *) silent=$peer && echo "The restore waits for $peer to confirm that it has no cluster: $answer" ;;
        esac
    done
    [ -n "$silent" ] || exec kontiki restore --data=$data "$@"
    sleep 1
done
