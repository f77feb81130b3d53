import jakarta.servlet.ServletException;
import jakarta.servlet.annotation.WebServlet;
import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import leasehold.sdk.Client;
import leasehold.sdk.LeaseholdException;
import leasehold.sdk.License;

/** Starts a call, or shows the number of the deployment or a text of the C library. */
@WebServlet({"/call", "/deployment", "/error"})
public class Engine extends HttpServlet {
    private static final long serialVersionUID = 1;

    private String deployment;

    @Override
    public void init() throws ServletException {
        try (var file = getServletContext().getResourceAsStream("/deployment")) {
            deployment = new String(file.readAllBytes(), StandardCharsets.UTF_8);
        } catch (IOException error) {
            throw new ServletException(error);
        }
    }

    @Override
    protected void doGet(HttpServletRequest request, HttpServletResponse response)
            throws IOException, ServletException {
        switch (request.getServletPath()) {
            case "/call": response.getWriter().print(startCall()); break;
            case "/error": response.getWriter().print(errorWithoutNodes()); break;
            default: response.getWriter().print(deployment);
        }
    }

    /** The call still runs when the application is undeployed. */
    private static boolean startCall() throws ServletException {
        try {
            License license = Licensing.client.checkout("asr.tier1");
            license.watch(isValid -> {});
            license.reportRecognitions("asr.tier1", 1);
            return license.isValid();
        } catch (LeaseholdException error) {
            throw new ServletException(error);
        }
    }

    private static String errorWithoutNodes() {
        try {
            return Client.builder().open().toString();
        } catch (IllegalArgumentException error) {
            return error.getMessage();
        }
    }
}
