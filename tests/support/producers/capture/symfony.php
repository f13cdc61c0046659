<?php
// Dispatches messages through the AMQP transport of Symfony Messenger.

namespace App\Message;

use Symfony\Component\DependencyInjection\Container;
use Symfony\Component\EventDispatcher\EventDispatcher;
use Symfony\Component\Messenger\Bridge\Amqp\Transport\{AmqpStamp, AmqpTransport, Connection};
use Symfony\Component\Messenger\EventListener\{SendFailedMessageForRetryListener, StopWorkerOnMessageLimitListener};
use Symfony\Component\Messenger\Handler\HandlersLocator;
use Symfony\Component\Messenger\Middleware\{AddBusNameStampMiddleware, HandleMessageMiddleware, SendMessageMiddleware};
use Symfony\Component\Messenger\Retry\MultiplierRetryStrategy;
use Symfony\Component\Messenger\Stamp\DelayStamp;
use Symfony\Component\Messenger\Transport\Sender\SendersLocator;
use Symfony\Component\Messenger\Transport\Serialization\{PhpSerializer, Serializer, SerializerInterface};
use Symfony\Component\Messenger\{MessageBus, Worker};

foreach (['DependencyInjection', 'EventDispatcher', 'PropertyAccess', 'Serializer', 'Messenger/Bridge/Amqp'] as $component) {
    require_once "Symfony/Component/$component/autoload.php";
}

final class OrderCreated
{
    public function __construct(public int $id) {}
}

final class OrderCancelled
{
    public function __construct(public int $id) {}
}

function transport(string $name, SerializerInterface $serializer, array $options = []): AmqpTransport
{
    $dsn = 'amqp://127.0.0.1:' . getenv('AMQP_PORT') . "/%2f/$name?confirm_timeout=30";
    return new AmqpTransport(Connection::fromDsn($dsn, $options), $serializer);
}

function container(object $service): Container
{
    $container = new Container();
    $container->set('async', $service);
    return $container;
}

/** Returns a bus that sends everything to the transport, and whose handler always fails. */
function bus(AmqpTransport $transport): MessageBus
{
    return new MessageBus([
        new AddBusNameStampMiddleware('messenger.bus.default'),
        new SendMessageMiddleware(new SendersLocator(['*' => ['async']], container($transport))),
        new HandleMessageMiddleware(new HandlersLocator(['*' => [fn () => throw new \RuntimeException('payment declined')]])),
    ]);
}

$json = Serializer::create();
$bus = bus(transport('messages', $json));
$bus->dispatch(new OrderCreated(7));
$bus->dispatch(new OrderCancelled(8));
bus(transport('messages', new PhpSerializer()))->dispatch(new OrderCreated(7));
$bus->dispatch(new OrderCancelled(8), [new DelayStamp(500)]);

$topic = transport('keyed', $json, ['exchange' => ['type' => 'topic'], 'queues' => ['keyed' => ['binding_keys' => ['order.*']]]]);
bus($topic)->dispatch(new OrderCancelled(8), [new DelayStamp(500), new AmqpStamp('order.cancelled')]);

// A full application would also add an ErrorDetailsStamp, whose stack trace has local paths.
$failing = transport('failing', $json);
$events = new EventDispatcher();
$events->addSubscriber(new SendFailedMessageForRetryListener(container($failing), container(new MultiplierRetryStrategy())));
$events->addSubscriber(new StopWorkerOnMessageLimitListener(1));
bus($failing)->dispatch(new OrderCreated(7));
(new Worker(['async' => $failing], bus($failing), $events))->run();
