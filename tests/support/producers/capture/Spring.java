package com.example;

import java.util.concurrent.TimeoutException;
import org.springframework.amqp.core.*;
import org.springframework.amqp.rabbit.batch.SimpleBatchingStrategy;
import org.springframework.amqp.rabbit.config.RetryInterceptorBuilder;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.rabbit.core.*;
import org.springframework.amqp.rabbit.listener.SimpleMessageListenerContainer;
import org.springframework.amqp.rabbit.retry.RepublishMessageRecoverer;
import org.springframework.amqp.support.converter.Jackson2JsonMessageConverter;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.integration.amqp.dsl.Amqp;
import org.springframework.integration.config.EnableIntegration;
import org.springframework.integration.dsl.IntegrationFlow;
import org.springframework.integration.dsl.context.IntegrationFlowContext;
import org.springframework.scheduling.concurrent.SimpleAsyncTaskScheduler;

/** Publishes messages with Spring AMQP and Spring Integration. */
@EnableIntegration
public class Spring {
    static final CachingConnectionFactory connections =
            new CachingConnectionFactory("127.0.0.1", Integer.parseInt(System.getenv("AMQP_PORT")));
    static final RabbitAdmin admin = new RabbitAdmin(connections);
    static final RabbitTemplate template = new RabbitTemplate(connections);
    static final Jackson2JsonMessageConverter json = new Jackson2JsonMessageConverter("com.example");

    public static void main(String[] arguments) throws Exception {
        try {
            template.setMessageConverter(json);
            bind("orders", "shop");
            template.convertAndSend("shop", "order.created", new OrderCreated(7));
            template.convertAndSend("shop", "order.cancelled", new OrderCancelled(8));
            sendBatch();
            startTimer();
            failInListener();
            forward();
        } finally {
            connections.destroy();
        }
    }

    static void sendBatch() {
        try (var scheduler = new SimpleAsyncTaskScheduler()) {
            var batching = new BatchingRabbitTemplate(connections, new SimpleBatchingStrategy(2, 10_000, 30_000), scheduler);
            batching.setMessageConverter(json);
            batching.convertAndSend("shop", "order.created", new OrderCreated(7));
            batching.convertAndSend("shop", "order.created", new OrderCreated(8));
        }
    }

    /** Publishes with the key `order.created`; the message arrives later with `order.cancelled`. */
    static void startTimer() {
        var queue = QueueBuilder.durable("orders.timer").ttl(500).deadLetterExchange("shop").deadLetterRoutingKey("order.cancelled");
        bind(queue.build(), "timers");
        template.convertAndSend("timers", "order.created", new OrderCancelled(8));
    }

    static void failInListener() throws Exception {
        bind("billing", "payments");
        admin.declareQueue(new Queue("billing.dlq"));
        var recoverer = new RepublishMessageRecoverer(template, "", "billing.dlq");
        var container = new SimpleMessageListenerContainer(connections);
        container.setQueueNames("billing");
        container.setAdviceChain(RetryInterceptorBuilder.stateless().maxAttempts(3).recoverer(recoverer).build());
        container.setMessageListener(message -> {
            throw new IllegalStateException("payment declined");
        });
        container.start();
        try {
            template.convertAndSend("payments", "order.created", new OrderCreated(7));
            awaitMessage("billing.dlq");
        } finally {
            container.stop();
        }
    }

    /** Answers a message that has windlass's headers with one of another type, using the default header mapping. */
    static void forward() throws Exception {
        bind("stock", "requests");
        bind("shipping", "answers");
        var flow = IntegrationFlow.from(Amqp.inboundAdapter(connections, "stock").messageConverter(json))
                .transform(OrderCreated.class, created -> new OrderCancelled(8))
                .handle(Amqp.outboundAdapter(template).exchangeName("answers").routingKey("order.cancelled"))
                .get();
        try (var context = new AnnotationConfigApplicationContext(Spring.class)) {
            context.getBean(IntegrationFlowContext.class).registration(flow).register();
            template.convertAndSend("requests", "order.created", new OrderCreated(7), message -> {
                message.getMessageProperties().setMessageId("id-of-the-request");
                message.getMessageProperties().setHeader("windlass-attempt", 4);
                message.getMessageProperties().setHeader("windlass-kind", "order.created");
                return message;
            });
            awaitMessage("shipping");
        }
    }

    static void bind(String queue, String exchange) {
        bind(new Queue(queue), exchange);
    }

    static void bind(Queue queue, String exchange) {
        var topic = new TopicExchange(exchange);
        admin.declareExchange(topic);
        admin.declareQueue(queue);
        admin.declareBinding(BindingBuilder.bind(queue).to(topic).with("order.*"));
    }

    static void awaitMessage(String queue) throws Exception {
        for (int polls = 0; admin.getQueueInfo(queue).getMessageCount() == 0; polls++) {
            if (polls == 300) {
                throw new TimeoutException("no message arrived in " + queue);
            }
            Thread.sleep(100);
        }
    }
}

record OrderCreated(int id) {}

record OrderCancelled(int id) {}
