#!/bin/bash
# The image's health check: asks /readyz at the address that container.py has recorded.
# It is bash and not Python, because it runs every few seconds in up to fifty containers.

# Until something is recorded, the command is still starting, or is a program that serves the exposed port by itself.
scheme=http host=127.0.0.1 port=9464
record=/dev/shm/broker-health-$(stat -L -c %i /proc/self/ns/pid)
if [ -s "$record" ]; then read -r scheme host port <"$record"; fi

request='GET /readyz HTTP/1.0\r\n\r\n'
case $scheme in
none)
    echo "the command is running, and has no HTTP port to ask"
    exit 0
    ;;
https)
    # The certificate is not verified: it names the hub's public host, and this connection stays in the container.
    if [[ $host == *:* ]]; then host="[$host]"; fi
    answer=$(printf %b "$request" | openssl s_client -quiet -no-CAfile -no-CApath -connect "$host:$port" 2>/dev/null)
    ;;
*)
    exec 3<>"/dev/tcp/$host/$port" && printf %b "$request" >&3 && read -r -d '' answer <&3
    ;;
esac
echo "$scheme://$host:$port/readyz: ${answer##*$'\n'}"
[[ $answer == HTTP/1.?" 200 "* ]]
