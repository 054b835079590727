import io.grpc.CallOptions;
import io.grpc.ClientInterceptors;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.StatusRuntimeException;
import io.grpc.internal.GrpcUtil;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.MetadataUtils;
import io.grpc.netty.shaded.io.netty.channel.MultiThreadIoEventLoopGroup;
import io.grpc.netty.shaded.io.netty.channel.epoll.EpollDomainSocketChannel;
import io.grpc.netty.shaded.io.netty.channel.epoll.EpollIoHandler;
import io.grpc.netty.shaded.io.netty.channel.unix.DomainSocketAddress;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.util.HexFormat;
import java.util.concurrent.TimeUnit;

/**
 * Calls a method on a Unix socket, dialling in one of the ways that Java programs use.
 * Arguments and output are described in interop/local/clients.py.
 */
public final class Client {
    /** Messages are bytes. */
    private static final MethodDescriptor.Marshaller<byte[]> BYTES = new MethodDescriptor.Marshaller<>() {
        @Override
        public InputStream stream(byte[] message) {
            return new ByteArrayInputStream(message);
        }

        @Override
        public byte[] parse(InputStream stream) {
            try {
                return stream.readAllBytes();
            } catch (IOException error) {
                throw new UncheckedIOException(error);
            }
        }
    };

    public static void main(String[] arguments) {
        ManagedChannel channel = dial(arguments[0], arguments[1]);
        MethodDescriptor<byte[], byte[]> method = MethodDescriptor.newBuilder(BYTES, BYTES)
                .setType(MethodDescriptor.MethodType.UNARY)
                .setFullMethodName(arguments[2].substring(1))
                .build();
        int calls = Integer.parseInt(arguments[3]), answered = 0, code = 0;
        String text = "";
        try {
            for (; answered < calls; answered++) {
                Metadata metadata = new Metadata();
                metadata.put(Metadata.Key.of("x-interop-" + answered % 50, Metadata.ASCII_STRING_MARSHALLER),
                        (answered + "/").repeat(answered % 80));
                byte[] answer = ClientCalls.blockingUnaryCall(
                        ClientInterceptors.intercept(channel, MetadataUtils.newAttachHeadersInterceptor(metadata)),
                        method, CallOptions.DEFAULT.withDeadlineAfter(5, TimeUnit.SECONDS), new byte[0]);
                text = HexFormat.of().formatHex(answer);
            }
        } catch (StatusRuntimeException error) {
            code = error.getStatus().getCode().value();
            text = error.getStatus().getDescription();
        }
        String version = GrpcUtil.getGrpcBuildVersion().getImplementationVersion();
        System.out.println(version + "\t" + answered + "\t" + code + "\t" + text);
        // Netty's threads would keep the process alive.
        System.exit(0);
    }

    private static ManagedChannel dial(String way, String socket) {
        if (way.equals("unix:///")) {
            return Grpc.newChannelBuilder("unix://" + socket, InsecureChannelCredentials.create()).build();
        }
        ManagedChannelBuilder<?> builder = NettyChannelBuilder.forAddress(new DomainSocketAddress(socket))
                .channelType(EpollDomainSocketChannel.class)
                .eventLoopGroup(new MultiThreadIoEventLoopGroup(1, EpollIoHandler.newFactory()))
                .usePlaintext();
        return way.equals("overrideAuthority") ? builder.overrideAuthority("localhost").build() : builder.build();
    }
}
