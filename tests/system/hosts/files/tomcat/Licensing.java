import jakarta.servlet.ServletContextEvent;
import jakarta.servlet.ServletContextListener;
import jakarta.servlet.annotation.WebListener;
import leasehold.sdk.Client;
import leasehold.sdk.LeaseholdException;

/** Holds the application's client from its deployment to its undeployment. */
@WebListener
public class Licensing implements ServletContextListener {
    static Client client;

    @Override
    public void contextInitialized(ServletContextEvent event) {
        client = Client.builder().node(System.getenv("LEASEHOLD_ENGINES"), "dev").open();
    }

    @Override
    public void contextDestroyed(ServletContextEvent event) {
        try {
            client.close();
        } catch (LeaseholdException error) {
            event.getServletContext().log("the bill may lack work", error);
        }
    }
}
