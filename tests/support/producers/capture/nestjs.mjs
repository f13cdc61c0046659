// Emits events through the RabbitMQ transport of NestJS.
import { createRequire } from 'node:module';
import { env } from 'node:process';

// Unlike `import`, this searches NODE_PATH.
const require = createRequire(import.meta.url);
const { ClientProxyFactory, Transport } = require('@nestjs/microservices');
const { lastValueFrom } = require('rxjs');

const client = ClientProxyFactory.create({
  transport: Transport.RMQ,
  options: { urls: [`amqp://127.0.0.1:${env.AMQP_PORT}`], queue: 'orders_queue' },
});
await lastValueFrom(client.emit('order.created', { id: 7 }));
await lastValueFrom(client.emit('order.cancelled', { id: 8 }));
// The keys are not in alphabetical order, to show whether NestJS sorts them.
await lastValueFrom(client.emit({ entity: 'order', action: 'created' }, { id: 7 }));
await lastValueFrom(client.emit({ entity: 'order', action: 'cancelled' }, { id: 8 }));
await client.close();
