# RabbitMQ runs on m1 and m2. The nodes find each other through epmd, which the Erlang runtime starts.
# rabbitmqctl acts as an Erlang node too, so on another host it needs the members' ports, not the clients' port.
need rabbitmq-server rabbitmq-server

for host in m1 m2; do
    write $host plugins <<<'[].'
    write $host .erlang.cookie <<<'shared-by-the-nodes'
    chmod 400 "$data/$host/.erlang.cookie"
    write $host rabbitmq.conf <<END
loopback_users = none
net_ticktime = 300
cluster_partition_handling = autoheal
cluster_formation.peer_discovery_backend = classic_config
cluster_formation.classic_config.nodes.1 = rabbit@m1
END
done

rabbitmq_start() { # HOST
    local dir=$data/$1
    [ -e "$dir/rabbitmq.conf" ] || return 0
    # With RUNNING_UNDER_SYSTEMD, the start script replaces itself with the server. The scheduler flags save CPU time.
    start "$1" rabbitmq RUNNING_UNDER_SYSTEMD=true RABBITMQ_NODENAME="rabbit@$1" RABBITMQ_CONFIG_FILE="$dir/rabbitmq" \
        RABBITMQ_MNESIA_BASE="$dir/rabbitmq-data" RABBITMQ_LOG_BASE="$dir" RABBITMQ_LOGS=- RABBITMQ_ENABLED_PLUGINS_FILE="$dir/plugins" \
        RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS='+S 1 +sbwt none +sbwtdcpu none +sbwtdio none -kernel net_setuptime 60' rabbitmq-server
}

rabbitmq_listens() { on "$1" bash -c ': </dev/tcp/127.0.0.1/5672'; } # HOST

rabbitmq_check() { # a message that is published on either node can be consumed on the other
    rabbitmq_listens m1
    rabbitmq_listens m2
    on edge timeout 60 python3 -c '
import pika
one, two = (pika.BlockingConnection(pika.ConnectionParameters(name)).channel() for name in ("m1", "m2"))
for publisher, consumer in (one, two), (two, one):
    queue = consumer.queue_declare("", exclusive=True).method.queue
    publisher.basic_publish("", queue, b"job")
    assert next(consumer.consume(queue, auto_ack=True, inactivity_timeout=10))[2] == b"job"
'
}
